// Removes from a photo what its camera has noted beside the picture, above all the place where it was taken.
//
// The compressed picture is copied as it is, so it loses no quality. What says how to show it stays too: the colour
// profile and the orientation. A `DataView` throws at the end of its bytes, which ends the reading of a damaged file.

type Bytes = Uint8Array<ArrayBuffer>;

/** These formats are known by their first bytes, because a file's type comes only from its name. */
const FORMATS = [
  { start: /^\xff\xd8\xff/, clean: cleanJpeg },
  { start: /^\x89PNG/, clean: cleanPng },
  { start: /^GIF8[79]a/, clean: cleanGif },
  { start: /^RIFF....WEBP/s, clean: cleanWebp },
  { start: /^....ftyp(hei[cx]|mif1|avif)/s, clean: cleanHeif },
];

/** Other pictures and videos, which cannot be cleaned. Many have no media type, because the system does not know them. */
const CAMERA_TYPES = /^(video\/|image\/(?!svg|bmp))/;
const CAMERA_NAMES = /\.(3fr|arw|cr[23w]|dng|iiq|m2ts|mrw|nef|nrw|orf|pef|raf|raw|rw[2l]|srw|x3f)$/i;
const CAMERA_STARTS = [
  /^(II[*+]\0|MM\0[*+])/, // TIFF, on which most raw formats build
  /^(IIR[OS]|MMOR|IIU\0|FUJIFILM|FOVb|\0MRM|II....HEAPCC)/s, // Olympus, Panasonic, Fujifilm, Sigma, Minolta and Canon
  /^(\0...(JXL |jP {2})|8BPS)/s, // JPEG XL, JPEG 2000 and Photoshop
  /^(\0...(ftyp|moov|mdat|wide)|RIFF....AVI |.E\xdf\xa3)/s, // MP4 with Canon's CR3, QuickTime, AVI and Matroska
];

const PNG_CHUNKS_KEPT = /^(IHDR|PLTE|IDAT|IEND|tRNS|gAMA|cHRM|sRGB|iCCP|cICP|mDCV|cLLI|sBIT|bKGD|pHYs|acTL|fcTL|fdAT)$/;
const WEBP_CHUNKS_KEPT = /^(VP8[ LX]|ALPH|ANIM|ANMF|ICCP)$/;
const WEBP_HAS_XMP = 0x04;
const JPEG_EXTRAS_KEPT = /^(JFIF\0|ICC_PROFILE\0|Adobe)/;
const GIF_APPLICATIONS_KEPT = /^(NETSCAPE2\.0|ANIMEXTS1\.0|ICCRGBG1012)$/;
const GifBlock = { EXTENSION: 0x21, IMAGE: 0x2c, END: 0x3b };
const GifExtension = { FRAME_CONTROL: 0xf9, APPLICATION: 0xff };
const HEIF_BOXES_KEPT = /^(ftyp|meta|mdat)$/;
const Marker = { RESTART_0: 0xd0, RESTART_7: 0xd7, END: 0xd9, APP_0: 0xe0, APP_1: 0xe1 };
const EXIF_HEADER = "Exif\0\0";
const EMPTY_XMP = '<x:xmpmeta xmlns:x="adobe:ns:meta/"></x:xmpmeta>';
const ORIENTATION_TAG = 0x0112;

/** Returns the file as it may be sent, or `undefined` if it may hold a place that cannot be removed. */
export async function withoutMetadata(file: File): Promise<File | undefined> {
  const start = textOf(new Uint8Array(await file.slice(0, 12).arrayBuffer()), 0, 12);
  const format = FORMATS.find((format) => format.start.test(start));
  if (!format) return mayBeFromCamera(file, start) ? undefined : file;

  const bytes = new Uint8Array(await file.arrayBuffer());
  try {
    return new File(format.clean(bytes), file.name, { type: file.type });
  } catch {
    return undefined;
  }
}

function mayBeFromCamera({ name, type }: File, start: string): boolean {
  // Sound files share their containers with videos.
  if (type.startsWith("audio/")) return false;
  return CAMERA_TYPES.test(type) || CAMERA_NAMES.test(name) || CAMERA_STARTS.some((pattern) => pattern.test(start));
}

/** What follows the picture's end is left out: further pictures with notes of their own, or a short video. */
function cleanJpeg(bytes: Bytes): Bytes[] {
  const view = viewOf(bytes);
  const parts = [];
  let keptFrom = 0;
  for (let at = bytes.indexOf(0xff, 2); at >= 0; at = bytes.indexOf(0xff, at)) {
    const marker = view.getUint8(at + 1);
    if (marker === Marker.END) return [...parts, bytes.subarray(keptFrom, at + 2)];

    // These occur within the compressed picture or as padding, and begin no segment.
    if (marker === 0 || marker === 0xff || (marker >= Marker.RESTART_0 && marker <= Marker.RESTART_7)) {
      at++;
      continue;
    }

    const end = at + 2 + view.getUint16(at + 2);
    const name = textOf(bytes, at + 4, 12);
    if (marker >= Marker.APP_0 && !JPEG_EXTRAS_KEPT.test(name)) {
      parts.push(bytes.subarray(keptFrom, at));
      keptFrom = end;
      if (name.startsWith(EXIF_HEADER)) {
        const exif = bytesOf(EXIF_HEADER, ...onlyOrientation(bytes.subarray(at + 4, end)));
        parts.push(bytesOf(0xff, Marker.APP_1, 0, 2 + exif.length, ...exif));
      }
    }
    at = end;
  }
  return [...parts, bytes.subarray(keptFrom)];
}

function cleanPng(bytes: Bytes): Bytes[] {
  const parts = [bytes.subarray(0, 8)];
  for (let at = 8, type = ""; type !== "IEND";) {
    const end = at + 12 + viewOf(bytes).getUint32(at);
    type = textOf(bytes, at + 4, 4);
    if (PNG_CHUNKS_KEPT.test(type)) parts.push(bytes.subarray(at, end));
    if (type === "eXIf") {
      const exif = onlyOrientation(bytes.subarray(at + 8, end - 4));
      const chunk = bytesOf(0, 0, 0, exif.length, type, ...exif, 0, 0, 0, 0);
      viewOf(chunk).setUint32(chunk.length - 4, crc32(chunk.subarray(4, -4)));
      parts.push(chunk);
    }
    at = end;
  }
  return parts;
}

/** Keeps the frames, their timing, the number of loops and the colour profile. Comments and XMP are left out. */
function cleanGif(bytes: Bytes): Bytes[] {
  const view = viewOf(bytes);
  const paletteBytes = (flags: number) => (flags & 0x80 ? 6 << (flags & 7) : 0);
  let at = 13 + paletteBytes(view.getUint8(10));
  const parts = [bytes.subarray(0, at)];

  while (at < bytes.length && bytes[at] !== GifBlock.END) {
    const isImage = bytes[at] === GifBlock.IMAGE;
    if (!isImage && bytes[at] !== GifBlock.EXTENSION) throw new Error("a block is of an unknown kind");

    // After its header, a block consists of pieces that each begin with their length. An empty one ends it.
    let end = at + (isImage ? 11 + paletteBytes(view.getUint8(at + 9)) : 2);
    while (view.getUint8(end) > 0) end += 1 + view.getUint8(end);
    end++;

    const label = bytes[at + 1];
    const isKeptApplication =
      label === GifExtension.APPLICATION && GIF_APPLICATIONS_KEPT.test(textOf(bytes, at + 3, 11));
    if (isImage || label === GifExtension.FRAME_CONTROL || isKeptApplication) parts.push(bytes.subarray(at, end));
    at = end;
  }
  return [...parts, bytesOf(GifBlock.END)];
}

function cleanWebp(bytes: Bytes): Bytes[] {
  const view = viewOf(bytes);
  const parts = [bytes.subarray(0, 12)];
  for (let at = 12; at < 8 + view.getUint32(4, true);) {
    const length = view.getUint32(at + 4, true);
    const end = at + 8 + length + (length % 2);
    const type = textOf(bytes, at, 4);
    if (type === "VP8X") view.setUint8(at + 8, view.getUint8(at + 8) & ~WEBP_HAS_XMP);
    if (WEBP_CHUNKS_KEPT.test(type)) parts.push(bytes.subarray(at, end));
    if (type === "EXIF") {
      const exif = onlyOrientation(bytes.subarray(at + 8, end));
      parts.push(bytesOf(type, exif.length, 0, 0, 0, ...exif));
    }
    at = end;
  }
  view.setUint32(4, parts.reduce((sum, part) => sum + part.length, 0) - 8, true);
  return parts;
}

/**
 * Copies a HEIC or AVIF photo's description and items into an empty file, each to its old position, because that is how
 * they are found. What follows them is left out, such as Samsung's notes and the video of a motion photo.
 */
function cleanHeif(bytes: Bytes): Bytes[] {
  // A second `ftyp` begins an appended video, whose boxes have the same names as the photo's.
  const boxes = leadingBoxesIn(bytes);
  const video = boxes.findIndex(({ type, start }) => type === "ftyp" && start > 0);
  const top = video < 0 ? boxes : boxes.slice(0, video);
  if (top.some(({ type }) => type === "moov")) throw new Error("it is a sequence of pictures");
  const meta = boxesIn(bodyOf(top, "meta").subarray(4));
  blankHeifNotes(bytes, meta);

  const last = top.findLastIndex(({ type }) => HEIF_BOXES_KEPT.test(type));
  const cleaned = new Uint8Array(top[last]?.end ?? 0);
  for (const { type, start, end, body } of top.slice(0, last + 1)) {
    const isDescription = type === "ftyp" || type === "meta";
    cleaned.set(bytes.subarray(start, isDescription ? end : end - body.length), start);
    if (!HEIF_BOXES_KEPT.test(type)) cleaned.set(bytesOf("free"), start + 4);
  }
  for (const { extent } of extentsIn(bytes, meta)) cleaned.set(extent, extent.byteOffset - bytes.byteOffset);
  return [cleaned];
}

/** Overwrites the Exif and XMP items with empty ones. HEIC and AVIF keep the orientation elsewhere. */
function blankHeifNotes(bytes: Bytes, meta: Box[]): void {
  // The list of items says which of them are notes. XMP has the type `mime`.
  const list = bodyOf(meta, "iinf");
  const notes = new Map<number, string>();
  for (const { body } of boxesIn(list.subarray(list[0] === 0 ? 6 : 8))) {
    const idBytes = body[0] === 2 ? 2 : 4;
    const type = textOf(body, 6 + idBytes, 4);
    if (type === "Exif" || type === "mime") notes.set(reader(body.subarray(4))(idBytes), type);
  }

  for (const { id, extent } of extentsIn(bytes, meta)) {
    if (!notes.has(id)) continue;
    const empty = notes.get(id) === "Exif" ? bytesOf(0, 0, 0, 0, ...exifWith(1)) : bytesOf(EMPTY_XMP);
    extent.fill(" ".charCodeAt(0)).set(empty.subarray(0, extent.length));
  }
}

/** Reads the box `iloc` of ISO 14496-12, which says where the bytes of each item are. */
function* extentsIn(file: Bytes, meta: Box[]): Generator<{ id: number; extent: Bytes }> {
  const read = reader(bodyOf(meta, "iloc"));
  const version = read(4) >>> 24;
  const sizes = read(2);
  const sizeAt = (shift: number) => (sizes >> shift) & 0xf;
  const idBytes = version < 2 ? 2 : 4;

  for (let items = read(idBytes); items > 0; items--) {
    const id = read(idBytes);
    const source = version > 0 && read(2) === 1 ? bodyOf(meta, "idat") : file;
    read(2);
    const base = read(sizeAt(4));
    for (let extents = read(2); extents > 0; extents--) {
      if (version > 0) read(sizeAt(0));
      const start = base + read(sizeAt(12));
      const length = read(sizeAt(8));
      if (length === 0) throw new Error("an item has no length");
      yield { id, extent: source.subarray(start, start + length) };
    }
  }
}

interface Box {
  type: string;
  start: number;
  end: number;
  body: Bytes;
}

/** Splits bytes into boxes, and throws if anything is left over. */
function boxesIn(bytes: Bytes): Box[] {
  const boxes = leadingBoxesIn(bytes);
  if ((boxes.at(-1)?.end ?? 0) !== bytes.length) throw new Error("a box is damaged");
  return boxes;
}

/** Reads boxes up to the first bytes that are none. A phone may append data in a format of its own. */
function leadingBoxesIn(bytes: Bytes): Box[] {
  const boxes = [];
  for (let start = 0; start + 8 <= bytes.length;) {
    // A length of 0 means the rest of the file, and 1 that a longer field follows the type.
    const length = viewOf(bytes).getUint32(start) || bytes.length - start;
    const header = length === 1 ? 16 : 8;
    const end = start + (length === 1 ? Number(viewOf(bytes).getBigUint64(start + 8)) : length);
    if (end < start + header || end > bytes.length) break;
    boxes.push({ type: textOf(bytes, start + 4, 4), start, end, body: bytes.subarray(start + header, end) });
    start = end;
  }
  return boxes;
}

function bodyOf(boxes: Box[], type: string): Bytes {
  const box = boxes.find((box) => box.type === type);
  if (!box) throw new Error(`the box ${type} is missing`);
  return box.body;
}

/** Makes Exif data that has nothing of the given data but its orientation. */
function onlyOrientation(exif: Bytes): Bytes {
  const tiff = viewOf(exif.subarray(textOf(exif, 0, 6) === EXIF_HEADER ? 6 : 0));
  const isLittleEndian = tiff.getUint8(0) === "I".charCodeAt(0);
  const directory = tiff.getUint32(4, isLittleEndian);
  for (let field = 0; field < tiff.getUint16(directory, isLittleEndian); field++) {
    const at = directory + 2 + 12 * field;
    if (tiff.getUint16(at, isLittleEndian) === ORIENTATION_TAG) return exifWith(tiff.getUint16(at + 8, isLittleEndian));
  }
  return exifWith(1);
}

/** A header that points to a directory, whose one field is a 16-bit number, and after which no other follows. */
function exifWith(orientation: number): Bytes {
  const field = [ORIENTATION_TAG >> 8, ORIENTATION_TAG & 0xff, 0, 3, 0, 0, 0, 1, 0, orientation, 0, 0];
  return bytesOf("MM\0*", 0, 0, 0, 8, 0, 1, ...field, 0, 0, 0, 0);
}

function crc32(bytes: Bytes): number {
  let crc = ~0;
  for (const byte of bytes) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = crc & 1 ? (crc >>> 1) ^ 0xedb88320 : crc >>> 1;
  }
  return ~crc >>> 0;
}

/** Returns a function that reads one big-endian number after the other, each of the given number of bytes. */
function reader(bytes: Bytes): (length: number) => number {
  const view = viewOf(bytes);
  let at = 0;
  return (length) => {
    let value = 0;
    for (const end = at + length; at < end; at++) value = 256 * value + view.getUint8(at);
    return value;
  };
}

function viewOf(bytes: Bytes): DataView {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
}

function textOf(bytes: Bytes, start: number, length: number): string {
  return String.fromCharCode(...bytes.subarray(start, start + length));
}

function bytesOf(...parts: (string | number)[]): Bytes {
  return Uint8Array.from(
    parts.flatMap((part) => (typeof part === "number" ? part : [...new TextEncoder().encode(part)])),
  );
}
