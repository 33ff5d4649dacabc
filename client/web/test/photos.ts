// Photos with a place in them, in each format that the app cleans. All but the GIF are to be shown turned by a quarter.

import { crc32 } from "node:zlib";
import type { Page } from "playwright-core";

export const PLACE = "Secretville";

/** Made by avifenc with `--irot 1`. ExifTool has added the place. */
const AVIF = [
  "AAAAIGZ0eXBhdmlmAAAAAGF2aWZtaWYxbWlhZk1BMUEAAAE5bWV0YQAAAAAAAAAoaGRscgAAAAAAAAAAcGljdAAAAAAAAAAAAAAAAGxpYmF2aW",
  "YAAAAADnBpdG0AAAAAAAEAAAAsaWxvYwAAAABEAAACAAEAAAABAAAB9wAAAEMAAgAAAAEAAAFhAAAAlgAAAD1paW5mAAAAAAACAAAAGmluZmUC",
  "AAAAAAEAAGF2MDFDb2xvcgAAAAAVaW5mZQIAAAEAAgAARXhpZgAAAAAaaXJlZgAAAAAAAAAOY2RzYwACAAEAAQAAAHRpcHJwAAAAVGlwY28AAA",
  "AUaXNwZQAAAAAAAAAQAAAACAAAABBwaXhpAAAAAAMICAgAAAAMYXYxQ4EgAAAAAAATY29scm5jbHgAAQANAAaAAAAACWlyb3QBAAAAGGlwbWEA",
  "AAAAAAAAAQABBQECgwSFAAAA4W1kYXQAAAAGRXhpZgAASUkqAAgAAAAFABoBBQABAAAASgAAABsBBQABAAAAUgAAACgBAwABAAAAAgAAABMCAw",
  "ABAAAAAQAAACWIBAABAAAAWgAAAAAAAABIAAAAAQAAAEgAAAABAAAAAgAAAAEABAAAAAIDAAAcAAcAEwAAAHgAAAAAAAAAQVNDSUkAAABTZWNy",
  "ZXR2aWxsZQASAAoIOAy/sICGg0gyNRZABhhhhQDJyadlEg4Gewga82CAbQcJ6wc/g/tZMffSfWAmeL9K91ZUEFBB2gsZLEvT5LjA",
].join("");

/** Little-endian Exif data. Its first directory has the orientation 6, and points to one with the place. */
const EXIF = Buffer.concat([
  Buffer.from(
    "49492a00 08000000 0200 1201 0300 01000000 06000000 2588 0400 01000000 26000000 00000000".replaceAll(" ", ""),
    "hex",
  ),
  Buffer.from("0100 1c00 0700 0c000000 38000000 00000000".replaceAll(" ", ""), "hex"),
  Buffer.from(`${PLACE}\0`),
]);
const XMP = `<x:xmpmeta xmlns:x="adobe:ns:meta/">${PLACE} </x:xmpmeta>`;

function bytes(...parts: (string | Buffer)[]): Buffer {
  return Buffer.concat(parts.map((part) => (typeof part === "string" ? Buffer.from(part, "latin1") : part)));
}

function bigEndian(value: number): Buffer {
  return Buffer.from(value.toString(16).padStart(8, "0"), "hex");
}

function jpegSegment(marker: string, body: Buffer): Buffer {
  return bytes("\xff", marker, bigEndian(body.length + 2).subarray(2), body);
}

function pngChunk(type: string, body: Buffer): Buffer {
  return bytes(bigEndian(body.length), type, body, bigEndian(crc32(bytes(type, body))));
}

function riffChunk(type: string, body: Buffer): Buffer {
  return bytes(type, bigEndian(body.length).reverse(), body, "\0".repeat(body.length % 2));
}

function box(type: string, body: Buffer): Buffer {
  return bytes(bigEndian(8 + body.length), type, body);
}

/** An endless animation of a red and a blue pixel, with these blocks between its two frames. */
export function gifWith(...blocks: Buffer[]): Buffer {
  const header = "GIF89a\x01\0\x01\0\x80\0\0\xff\0\0\0\0\0";
  const loop = "!\xff\x0bNETSCAPE2.0\x03\x01\0\0\0";
  const frame = (palette: string) => `!\xf9\x04\0\x0a\0\0\0,\0\0\0\0\x01\0\x01\0${palette}\x02\x02\x44\x01\0`;
  return bytes(header, loop, frame("\0"), ...blocks, frame("\x80\0\0\xff\0\0\0"), ";");
}

/** The page encodes a picture of 64 by 32 pixels of noise, which any second compression would change. */
async function encode(page: Page, type: string): Promise<Buffer> {
  const encoded = await page.evaluate<number[]>(`(async () => {
    const context = new OffscreenCanvas(64, 32).getContext("2d", { alpha: false });
    context.putImageData(new ImageData(crypto.getRandomValues(new Uint8ClampedArray(64 * 32 * 4)), 64), 0, 0);
    return [...await (await context.canvas.convertToBlob({ type: "${type}" })).bytes()];
  })()`);
  return Buffer.from(encoded);
}

export async function photosWithPlace(page: Page): Promise<{ name: string; mimeType: string; buffer: Buffer }[]> {
  // A phone may append a second picture, with notes of its own.
  const plainJpeg = await encode(page, "image/jpeg");
  const notes = [
    jpegSegment("\xe1", bytes("Exif\0\0", EXIF)),
    jpegSegment("\xe1", bytes("http://ns.adobe.com/xap/1.0/\0", XMP)),
    jpegSegment("\xfe", bytes(PLACE)),
  ];
  const oneJpeg = bytes(plainJpeg.subarray(0, 2), ...notes, plainJpeg.subarray(2));

  const plainPng = await encode(page, "image/png");
  const chunks = [pngChunk("eXIf", EXIF), pngChunk("tEXt", bytes("Comment\0", PLACE))];
  const png = bytes(plainPng.subarray(0, 33), ...chunks, plainPng.subarray(33));

  // The flags in the first chunk announce the other two.
  const plainWebp = await encode(page, "image/webp");
  plainWebp.writeUInt8(plainWebp.readUInt8(20) | 0x0c, 20);
  const webp = riffChunk("RIFF", bytes(plainWebp.subarray(8), riffChunk("EXIF", EXIF), riffChunk("XMP ", bytes(XMP))));

  // XMP in a GIF is not cut into pieces. The falling numbers after it lead a reader to its end from anywhere.
  const ramp = Buffer.from(Array.from({ length: 256 }, (_, at) => 255 - at));
  const gif = gifWith(bytes("!\xff\x0bXMP DataXMP", XMP, "\x01", ramp, "\0"), bytes("!\xfe\x0b", PLACE, "\0"));

  // Chromium cannot show HEIC, so what phones append to that is appended to an AVIF, which has the same container.
  const avif = Buffer.from(AVIF, "base64");
  const video = bytes(box("ftyp", bytes("mp42\0\0\0\0")), box("mdat", bytes(PLACE)), box("moov", bytes(PLACE)));
  const samsungNotes = bytes(PLACE, "SEFH", "SEFT");

  const buffers = {
    "photo.jpeg": bytes(oneJpeg, oneJpeg),
    "photo.png": png,
    "photo.webp": webp,
    "photo.gif": bytes(gif, PLACE),
    "photo.avif": avif,
    "samsung.avif": bytes(avif, box("mpvd", video), box("sefd", samsungNotes)),
    "unboxed.avif": bytes(avif, video, samsungNotes),
    "leftovers.avif": bytes(avif, box("uuid", bytes(XMP)), box("free", bytes(PLACE)), box("mdat", bytes(PLACE))),
  };
  return Object.entries(buffers).map(([name, buffer]) => ({
    name,
    mimeType: name.replace(/.*\./, "image/"),
    buffer,
  }));
}

/** The size and the pixels of a picture as the page would show it. */
export function pixelsOf(page: Page, picture: Uint8Array): Promise<string> {
  return page.evaluate(`(async () => {
    const bitmap = await createImageBitmap(new Blob([Uint8Array.from([${picture.join()}])]));
    const context = new OffscreenCanvas(bitmap.width, bitmap.height).getContext("2d");
    context.drawImage(bitmap, 0, 0);
    return bitmap.width + "x" + bitmap.height + " " + context.getImageData(0, 0, bitmap.width, bitmap.height).data;
  })()`);
}
