package trypact.internal.http;

import java.io.FilterInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.util.function.UnaryOperator;
import trypact.client.OutgoingCall;
import trypact.client.Transaction;

/**
 * Takes back the success of a call if the body of its response fails or ends early, because the
 * application then sees an error. It passes all bytes and exceptions on unchanged.
 */
public final class BodyWatcher {
  private final OutgoingCall call;
  private final long expectedBytes;
  // For all streams, because some clients return a new stream over the same connection each time.
  private long receivedBytes;

  /** The {@code headers} are those of the response, and {@code method} is that of the request. */
  public BodyWatcher(OutgoingCall call, String method, int status, UnaryOperator<String> headers) {
    this.call = call;
    this.expectedBytes = expectedBytes(method, status, headers);
  }

  /** An error status needs no watcher, because it is a failure with any body. */
  public static boolean isNeeded(OutgoingCall call, int status) {
    return call.isInTransaction() && status < 400;
  }

  /** Returns the length of the body, or 0 if the headers do not determine it. */
  private static long expectedBytes(String method, int status, UnaryOperator<String> headers) {
    boolean hasBody = !method.equals("HEAD") && status != 204 && status != 304;
    boolean isPlain =
        headers.apply("content-encoding") == null && headers.apply("transfer-encoding") == null;
    String length = headers.apply("content-length");
    boolean hasLength = length != null && length.matches("[0-9]{1,18}");
    return hasBody && isPlain && hasLength ? Long.parseLong(length) : 0;
  }

  /** Opens the body, and returns a stream that watches it. */
  public InputStream open(Transaction.Code<InputStream, IOException> body) throws IOException {
    return new WatchedStream(watch(body));
  }

  private <R> R watch(Transaction.Code<R, IOException> operation) throws IOException {
    try {
      return operation.run();
    } catch (IOException | RuntimeException error) {
      call.setStatus(OutgoingCall.NO_RESPONSE);
      throw error;
    }
  }

  /** Compares the lengths at the end, because HttpURLConnection throws nothing for a short body. */
  private void count(long bytesOrEnd) {
    if (bytesOrEnd >= 0) {
      receivedBytes += bytesOrEnd;
    } else if (receivedBytes < expectedBytes) {
      call.setStatus(OutgoingCall.NO_RESPONSE);
    }
  }

  private final class WatchedStream extends FilterInputStream {
    WatchedStream(InputStream body) {
      super(body);
    }

    @Override
    public int read() throws IOException {
      int value = watch(in::read);
      count(value < 0 ? value : 1);
      return value;
    }

    @Override
    public int read(byte[] buffer, int offset, int length) throws IOException {
      int bytes = watch(() -> in.read(buffer, offset, length));
      count(bytes);
      return bytes;
    }

    @Override
    public long skip(long length) throws IOException {
      long bytes = watch(() -> in.skip(length));
      count(bytes);
      return bytes;
    }
  }
}
