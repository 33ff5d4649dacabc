// The part of the public interface that needs Node.

export { fileStore } from "./store/file.js";
