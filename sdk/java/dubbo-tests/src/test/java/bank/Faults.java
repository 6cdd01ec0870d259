package bank;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.dubbo.rpc.AsyncRpcResult;
import org.apache.dubbo.rpc.Filter;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.RpcException;

/** A filter of the providers that replaces a response after the method has done all of its work. */
public class Faults implements Filter {
  /** The port of each provider that has received a call. */
  static final List<Integer> PORTS = new CopyOnWriteArrayList<>();

  static volatile String currentXid = "";

  private static final AtomicInteger LOSSES = new AtomicInteger();
  private static final AtomicReference<CompletableFuture<Void>> WITHHELD = new AtomicReference<>();
  private static volatile boolean hidesExceptions;

  static void reset() {
    PORTS.clear();
    LOSSES.set(0);
    WITHHELD.set(null);
    hidesExceptions = false;
  }

  /** The next calls fail in the transport. */
  static void loseResponses(int count) {
    LOSSES.set(count);
  }

  /** The next call times out. The future completes when its method has finished. */
  static CompletableFuture<Void> withholdResponse() {
    var finished = new CompletableFuture<Void>();
    WITHHELD.set(finished);
    return finished;
  }

  /** Exceptions become values, as in the global exception filter of many applications. */
  static void hideExceptions() {
    hidesExceptions = true;
  }

  @Override
  public Result invoke(Invoker<?> invoker, Invocation invocation) {
    if (!isOfCurrentOrder(invocation)) {
      return invoker.invoke(invocation);
    }
    PORTS.add(invoker.getUrl().getPort());
    Result result = invoker.invoke(invocation);
    return isOfCurrentOrder(invocation) ? replace(result, invocation) : result;
  }

  /** A fork or an attempt that has timed out can arrive or finish during a later order. */
  private static boolean isOfCurrentOrder(Invocation invocation) {
    return currentXid.equals(invocation.getAttachment("trypact-xid"));
  }

  private static Result replace(Result result, Invocation invocation) {
    if (LOSSES.getAndDecrement() > 0) {
      throw new RpcException(RpcException.NETWORK_EXCEPTION, "the response is lost");
    }
    CompletableFuture<Void> finished = WITHHELD.getAndSet(null);
    if (finished != null) {
      finished.complete(null);
      return new AsyncRpcResult(new CompletableFuture<>(), invocation);
    }
    if (hidesExceptions && result.hasException()) {
      return AsyncRpcResult.newDefaultAsyncResult("error 17", invocation);
    }
    return result;
  }
}
