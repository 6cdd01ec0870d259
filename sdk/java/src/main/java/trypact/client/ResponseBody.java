package trypact.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.http.HttpResponse;
import java.net.http.HttpTimeoutException;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Flow;

/** Receives the body of a response, for which the calling thread can wait with a time limit. */
final class ResponseBody implements HttpResponse.BodySubscriber<ResponseBody> {
  private final ByteArrayOutputStream bytes = new ByteArrayOutputStream();
  private final CompletableFuture<Flow.Subscription> subscription = new CompletableFuture<>();
  private final CountDownLatch ended = new CountDownLatch(1);
  private volatile Throwable failure;

  /** Returns the whole body. Closes the connection if the body is not complete in time. */
  byte[] await(long timeoutNs) throws IOException, InterruptedException {
    boolean hasEnded = false;
    try {
      hasEnded = ended.await(timeoutNs, NANOSECONDS);
    } finally {
      if (!hasEnded) {
        subscription.thenAccept(Flow.Subscription::cancel);
      }
    }
    if (!hasEnded) {
      throw new HttpTimeoutException("the body of the response has timed out");
    }
    if (failure != null) {
      throw new IOException("the body of the response is incomplete", failure);
    }
    return bytes.toByteArray();
  }

  /** Is complete at once, so that {@code HttpClient.send} returns after the headers. */
  @Override
  public CompletionStage<ResponseBody> getBody() {
    return CompletableFuture.completedStage(this);
  }

  @Override
  public void onSubscribe(Flow.Subscription started) {
    subscription.complete(started);
    started.request(Long.MAX_VALUE);
  }

  @Override
  public void onNext(List<ByteBuffer> buffers) {
    for (ByteBuffer buffer : buffers) {
      byte[] part = new byte[buffer.remaining()];
      buffer.get(part);
      bytes.writeBytes(part);
    }
  }

  @Override
  public void onError(Throwable error) {
    failure = error;
    ended.countDown();
  }

  @Override
  public void onComplete() {
    ended.countDown();
  }
}
