// The marks on the timeline: the acts of the script, and the moments at which rules broke.

// Half the width of the slider's handle, in CSS pixels. The timeline begins and ends at the center of the handle.
const HANDLE = 8;

// The marks with their positions. Acts have short marks, and broken rules have marks of the full height.
export function marks(recording) {
  const acts = recording.events.flatMap((event, place) => (event.sort === "act" ? [{ k: place + 1, color: "--warn", from: 0.72 }] : []));
  const breaks = recording.breaks.map(({ k, kind, rule }) => ({ k, rule, color: kind === "promise" ? "--bad" : "--warn", from: 0 }));
  // Promises are drawn last, so that they are visible if several rules broke at the same moment.
  return [...acts, ...breaks.sort((a, b) => (a.color === "--bad") - (b.color === "--bad"))];
}

export function drawMarks(canvas, recording) {
  const { clientWidth: width, clientHeight: height } = canvas;
  const ratio = devicePixelRatio || 1;
  Object.assign(canvas, { width: width * ratio, height: height * ratio });
  const context = canvas.getContext("2d");
  context.scale(ratio, ratio);
  const style = getComputedStyle(document.documentElement);
  for (const { k, color, from } of marks(recording)) {
    const x = HANDLE + (k / Math.max(recording.length, 1)) * (width - 2 * HANDLE);
    context.fillStyle = style.getPropertyValue(color);
    context.fillRect(x - 1, height * from, 2, height * (1 - from));
  }
}
