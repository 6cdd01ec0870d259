// Describes the exception of a failed call for operators.

import { hostname } from "node:os";
import { basename, dirname } from "node:path";

import { causes } from "./fence.js";
import { isObject } from "./realms.js";

// The coordinator keeps no more than this, and rejects a very large answer.
const MESSAGE_CHARACTERS_MAX = 1024;
// V8's format: "at FUNCTION (FILE:LINE:COLUMN)" or "at FILE:LINE:COLUMN".
const FRAME = /^ {4}at (?:async )?(?:(.+?) \()?(?:file:\/\/)?(.+):(\d+):\d+\)?$/;
const DEPENDENCY = /^node:|[\\/]node_modules[\\/]/;

interface Frame {
  file: string;
  line: number;
  function?: string;
}

/** Returns the field `exception_details` of an answer. */
export function detailsOf(error: unknown): Partial<Frame> & { message: string; host: string } {
  const message = isObject(error) ? (error as Error).message : error;
  return {
    ...causes(error).map(applicationFrame).find(Boolean),
    message: typeof message === "string" ? message.slice(0, MESSAGE_CHARACTERS_MAX) : "",
    host: hostname(),
  };
}

/** Returns the innermost frame of a call that belongs to neither Node.js nor a library. */
function applicationFrame(error: Error): Frame | undefined {
  // Unlike import.meta.url, a stack follows source maps, and exists in a CommonJS bundle.
  const library = dirname(framesOf(new Error())[0]?.file ?? "");
  for (const frame of framesOf(error)) {
    const isOfLibrary = dirname(frame.file) === library;
    // The remaining frames are the application's middleware.
    if (isOfLibrary && basename(frame.file).startsWith("participant.")) break;
    if (!isOfLibrary && !DEPENDENCY.test(frame.file)) return frame;
  }
  return undefined;
}

function framesOf({ stack, message }: Error): Frame[] {
  if (typeof stack !== "string" || typeof message !== "string") return [];
  // The stack begins with the message, which is confidential even if its lines look like frames.
  const lines = stack.split("\n").slice(1);
  const quoted = new Set(message.split("\n"));
  return lines.flatMap((text) => {
    const [, name, file, line] = (!quoted.has(text) && FRAME.exec(text)) || [];
    return file ? [{ file, line: Number(line), function: name }] : [];
  });
}
