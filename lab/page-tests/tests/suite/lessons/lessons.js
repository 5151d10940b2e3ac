// Compares the page with the caption that it shows, independently of the server's check. Returns what is wrong.
(async () => {
  const main = document.querySelector('main');
  const lesson = await (await fetch(`recordings/${main.dataset.lesson}.json`)).json();
  const caption = lesson.captions[main.dataset.caption];
  const wrong = [];
  const state = (node, { status, view }) => `n${node} now: ` + [
    status === 'down' && status, view.role, view.term, view.log.length && `[${view.log.map((cell) => cell.text).join(' ')}]`,
    ...view.fields.map((field) => field.value && `${field.name} ${field.value}`),
    ...(view.replicas ?? []).map((one) => `${one.role} of ${one.range}`), view.decided && `decided ${view.decided}`,
  ].filter(Boolean).join(', ');
  caption.show.forEach(({ run, start, until, claims }, nth) => {
    const panel = main.querySelectorAll('.panel')[nth];
    const [facts, frames] = [[], []];
    lesson.runs[run].trace.events.slice(0, panel.dataset.k).forEach(({ node, now, sort, text, said = [] }, place) => {
      if (now) frames[node] = now;
      const broken = lesson.runs[run].all_broken.filter(({ event }) => event === place).map((one) => `breaks ${one.broken.rule}`);
      if (place >= start.k) facts.push(sort === 'act' ? text : `n${node} ${text}`, ...said.map((line) => `n${node} ${line}`), ...broken);
    });
    frames.forEach((frame, node) => facts.push(state(node, frame)));
    for (const claim of until.endsWith(' ms') ? claims : [until, ...claims]) {
      const [, times, pattern] = /^(?:(\d+) times )?(.*)/.exec(claim);
      const expression = new RegExp(`^${pattern.split('*').map((part) => part.replace(/\W/g, '\\$&').replace(/\w$/, '$&\\b')).join('.*')}`);
      const count = facts.filter((line) => expression.test(line)).length;
      if (times ? count !== Number(times) : !count) wrong.push(`${claim}: ${count}`);
    }
    panel.querySelectorAll('.server').forEach((server, node) => {
      const expected = { named: caption.text.includes(`n${node}`), leads: /^lead/.test(frames[node].view.role), down: frames[node].status === 'down' };
      for (const [look, is] of Object.entries(expected)) if (server.classList.contains(look) !== is) wrong.push(`n${node} ${look}`);
    });
  });
  const texts = [caption.text, caption.ask?.question ?? '', ...Object.values(caption.terms), caption === lesson.captions.at(-1) ? lesson.summary : ''];
  wrong.push(...texts.filter((text) => !main.textContent.includes(text.replaceAll('*', ''))));
  if (/undefined|NaN|null/.test(main.innerHTML)) wrong.push('a value is missing');
  if (document.documentElement.scrollWidth > document.documentElement.clientWidth) wrong.push('the page is too wide');
  return wrong;
})()
