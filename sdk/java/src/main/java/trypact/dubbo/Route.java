package trypact.dubbo;

import static org.apache.dubbo.common.constants.CommonConstants.REMOTE_APPLICATION_KEY;

import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.support.RpcUtils;

/**
 * The attachment that names the calling application and the method for which a transaction is sent.
 *
 * <p>Dubbo copies the attachments of an incoming call into each outgoing one, even in a service
 * without this library. All of those calls have one id, so two equal debits would be made once.
 * Dubbo replaces the name of the calling application in each call, which reveals such a copy.
 */
final class Route {
  static final String ATTACHMENT = "trypact-route";

  private Route() {}

  static String of(String application, Invocation invocation) {
    return application + "/" + RpcUtils.getMethodName(invocation);
  }

  /** Returns the application that has sent a call; null for a plain client of HTTP or gRPC. */
  static String senderOf(Invocation incoming) {
    return incoming.getAttachment(REMOTE_APPLICATION_KEY);
  }

  /** Whether the transaction of an incoming call was sent for another call. */
  static boolean isForwarded(Invocation incoming) {
    String route = incoming.getAttachment(ATTACHMENT);
    if (route == null && senderOf(incoming) == null) {
      return false;
    }
    // The two ends of a protobuf service can differ in the case of the method's first letter.
    return !of(senderOf(incoming), incoming).equalsIgnoreCase(route);
  }
}
