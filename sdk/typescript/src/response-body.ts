/**
 * Returns an equal response that calls `onError` before a read of its body fails. It reads only on
 * demand, so that streaming and backpressure stay as they are.
 */
export function watchBody(response: Response, onError: () => void): Response {
  if (!(response.body instanceof ReadableStream)) return response;
  // The lock is taken late, because Node releases the connection of an unread, unlocked body.
  let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  const body = new ReadableStream({
    type: "bytes",
    async pull(controller) {
      reader ??= response.body!.getReader();
      const chunk = await nextChunk(reader).catch((error) => {
        onError();
        throw error;
      });
      if (chunk) {
        // A copy, because a byte stream detaches the buffer, which other chunks may share.
        controller.enqueue(new Uint8Array(chunk));
      } else {
        controller.close();
        controller.byobRequest?.respond(0);
      }
    },
    cancel: (reason) => (reader ?? response.body!).cancel(reason),
  });
  const { status, headers } = response;
  return withFieldsOf(response, new Response(body, { status, headers }));
}

/** Returns the next chunk that is not empty, or undefined at the end. */
async function nextChunk(reader: ReadableStreamDefaultReader<Uint8Array>) {
  while (true) {
    const { done, value } = await reader.read();
    if (done || value.length > 0) return value;
  }
}

/** Gives a copy and its clones the fields that the constructor of `Response` cannot reproduce. */
function withFieldsOf(original: Response, copy: Response): Response {
  return Object.defineProperties(copy, {
    url: { value: original.url },
    type: { value: original.type },
    redirected: { value: original.redirected, configurable: true },
    statusText: { value: original.statusText },
    headers: { value: original.headers },
    clone: { value: () => withFieldsOf(original, Response.prototype.clone.call(copy)) },
  });
}
