// Finds positions for the texts on the board. A text must not cover another text or a process, and must not exceed the
// board.

// The minimum distance between a text and a process, in pixels.
const MARGIN = 2;

const areSeparate = (a, b) => a.right <= b.left || b.right <= a.left || a.bottom <= b.top || b.bottom <= a.top;

export class FreeSpace {
  constructor(width, height, circles) {
    Object.assign(this, { width, height, circles, taken: [] });
  }

  // A box of this size, centered at x if it fits on the board, or else as near as possible.
  centred(x, top, width, height) {
    const left = Math.min(Math.max(x - width / 2, MARGIN), Math.max(this.width - width - MARGIN, MARGIN));
    return { left, top, right: left + width, bottom: top + height };
  }

  onCircle(box) {
    return this.circles.some(({ x, y, radius }) => {
      const [nearX, nearY] = [Math.min(Math.max(x, box.left), box.right), Math.min(Math.max(y, box.top), box.bottom)];
      return Math.hypot(nearX - x, nearY - y) < radius + MARGIN;
    });
  }

  free(box) {
    const inside = box.left >= 0 && box.top >= 0 && box.right <= this.width && box.bottom <= this.height;
    return inside && this.taken.every((other) => areSeparate(box, other)) && !this.onCircle(box);
  }

  // Returns the first free box and reserves it. Returns undefined if none is free.
  take(boxes) {
    const box = boxes.find((one) => this.free(one));
    if (box) this.taken.push(box);
    return box;
  }
}
