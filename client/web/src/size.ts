// Words a number of bytes for a user.

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB"];

/** A size in the largest unit that it fills, with at most one decimal, such as "50.5 MiB". */
export function describeSize(bytes: number): string {
  if (bytes === 1) return "1 byte";
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), UNITS.length - 1);
  return `${Number((bytes / 1024 ** power).toFixed(1))} ${UNITS[power] ?? ""}`;
}
