// Draws hundreds of messages on the board. Without a graphics card, a browser needs half of a frame to draw each
// message as a path. Therefore this class draws each kind of message once, and copies its pixels.

// Each kind of message has a picture for every quarter of a pixel, so that slow messages move smoothly.
const PHASES = 4;

const canvasOf = (width, height) => new OffscreenCanvas(width, height).getContext("2d", { willReadFrequently: true });

// Checks whether the browser returns the pixels as they were drawn. Some browsers do not support this kind of canvas,
// and some change the pixels to prevent fingerprinting.
export function areReadable() {
  try {
    const context = canvasOf(8, 8);
    context.fillStyle = "#2f7de1";
    context.fillRect(0, 0, 8, 8);
    const { data } = context.getImageData(0, 0, 8, 8);
    return data.every((part, nth) => Math.abs(part - [0x2f, 0x7d, 0xe1, 0xff][nth % 4]) <= 4);
  } catch {
    return false;
  }
}

export class Dots {
  // `reach` is the radius of a message, in CSS pixels.
  constructor(reach) {
    this.reach = reach;
    this.resize(0, 0, 1);
  }

  // Sets the size of the board in physical pixels. `ratio` is the number of physical pixels per CSS pixel. The size is
  // at least one pixel, because there is no empty image.
  resize(width, height, ratio) {
    Object.assign(this, { width: Math.max(width, 1), height: Math.max(height, 1), ratio, ground: null });
    this.middle = Math.ceil(this.reach * ratio) + 1;
    this.canvas = null;
    this.clearPictures();
  }

  // Removes all pictures, because the colors have changed.
  clearPictures() {
    this.pictures = new Map();
    this.groundOf = null;
  }

  // Begins a frame with the background. `paint` draws it, but only if `of` is not the same object as in the previous
  // frame.
  begin(of, paint) {
    if (this.groundOf !== of) {
      const context = canvasOf(this.width, this.height);
      context.scale(this.ratio, this.ratio);
      paint(context);
      this.ground = new Int32Array(context.getImageData(0, 0, this.width, this.height).data.buffer);
      this.image = new ImageData(this.width, this.height);
      this.pixels = new Int32Array(this.image.data.buffer);
      this.groundOf = of;
    }
    this.pixels.set(this.ground);
  }

  // Draws a message at a position in CSS pixels. Messages with the same appearance have the same number `look`. `paint`
  // draws one at 0, 0.
  add(x, y, look, paint) {
    const atX = Math.round(x * this.ratio * PHASES);
    const atY = Math.round(y * this.ratio * PHASES);
    const [left, top] = [Math.floor(atX / PHASES), Math.floor(atY / PHASES)];
    const phase = (atX - left * PHASES) * PHASES + atY - top * PHASES;
    const name = look * PHASES * PHASES + phase;
    let picture = this.pictures.get(name);
    if (!picture) this.pictures.set(name, (picture = this.picture(phase, paint)));
    this.copy(picture, top * this.width + left);
  }

  // Draws a message and returns its pixels, each with its offset from the center. The pixels of the edge are
  // transparent. For each of them, the result contains the red and blue parts, the green part, and the remaining share
  // of the background.
  picture(phase, paint) {
    const { middle, ratio } = this;
    const size = 2 * middle + 1;
    const context = (this.canvas ??= canvasOf(size, size));
    context.resetTransform();
    context.clearRect(0, 0, size, size);
    context.setTransform(ratio, 0, 0, ratio, middle + Math.floor(phase / PHASES) / PHASES, middle + (phase % PHASES) / PHASES);
    paint(context);
    const [inner, edge] = [[], []];
    new Uint32Array(context.getImageData(0, 0, size, size).data.buffer).forEach((pixel, nth) => {
      const place = (Math.floor(nth / size) - middle) * this.width + (nth % size) - middle;
      const cover = pixel >>> 24;
      if (cover === 255) inner.push(place, pixel);
      else if (cover) edge.push(place, Math.imul(pixel & 0xff00ff, cover), Math.imul((pixel >>> 8) & 0xff, cover), 256 - cover);
    });
    return { inner: Int32Array.from(inner), edge: Int32Array.from(edge) };
  }

  copy({ inner, edge }, middle) {
    const { pixels } = this;
    for (let nth = 0; nth < inner.length; nth += 2) pixels[middle + inner[nth]] = inner[nth + 1];
    for (let nth = 0; nth < edge.length; nth += 4) {
      const place = middle + edge[nth];
      const below = pixels[place];
      const left = edge[nth + 3];
      const redBlue = ((Math.imul(below & 0xff00ff, left) + edge[nth + 1]) >>> 8) & 0xff00ff;
      const green = (Math.imul((below >>> 8) & 0xff, left) + edge[nth + 2]) & 0xff00;
      pixels[place] = 0xff000000 | redBlue | green;
    }
  }

  // Copies the finished frame to a canvas of the same size.
  end(context) {
    context.putImageData(this.image, 0, 0);
  }
}
