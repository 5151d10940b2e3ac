// Makes random moves at random moments of a free play, and then lets it run beyond its first recording.
// Returns what is wrong, or null.
async (name, rounds) => {
  const { Session } = await import(new URL('play/session.js', location));
  const { movesOf, toggleLink } = await import(new URL('play/moves.js', location));
  const lesson = await (await fetch(`recordings/${name}.json`)).json();
  const [board] = lesson.play.boards;
  const session = new Session(board, lesson.runs[board.name], () => {});
  const settle = async () => {
    while (session.pending) await new Promise((resolve) => setTimeout(resolve));
    if (session.error) throw new Error(session.error);
  };
  let seed = 1;
  const pick = (list) => {
    seed = (seed * 48271) % 2147483647;
    return list[seed % list.length];
  };
  const past = (k) => session.scene.recording.events.slice(0, k).map(({ at_us, node, text }) => `${at_us} ${node} ${text}`).join();
  const run = (ms) => {
    session.mode = 'running';
    session.advance(ms);
  };
  session.restart();
  await settle();
  for (let round = 0; round < rounds; round += 1) {
    pick([() => run(100), () => run(3000), () => session.step(), () => session.stepBack(), () => session.undo(), () => {}])();
    await settle();
    if (session.ending) session.restart();
    await settle();
    const { k } = session.moment;
    const before = past(k);
    session.act((state) => pick([toggleLink(state, 0, 1), ...movesOf(state, board, pick([0, 1, 2])).map(({ action }) => [action])]));
    await settle();
    if (past(k) !== before) return `move ${round} has changed the past`;
    const { events } = session.scene.recording;
    if (events[k].sort !== 'act') return `move ${round} has not happened at once`;
    if (events.slice(session.moment.k).some(({ sort }) => sort === 'act')) return `a later move has survived move ${round}`;
  }
  const { length } = session.scene.recording;
  const before = past(length);
  // One round may end at the result of the task.
  for (let round = 0; round < 4; round += 1) {
    run(Infinity);
    await settle();
  }
  if (past(length) !== before) return 'a longer run has another past';
  return session.scene.recorded.ended === 'limit' && session.moment.k <= length ? 'time has stopped' : null;
}
