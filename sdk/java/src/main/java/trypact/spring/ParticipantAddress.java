package trypact.spring;

import static java.lang.System.Logger.Level.WARNING;

import java.io.IOException;
import java.net.DatagramSocket;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.NetworkInterface;
import java.net.URI;
import java.util.Optional;
import trypact.participant.ParticipantServer;

/**
 * The host at which the coordinator calls a participant, and the interface on which it listens.
 *
 * @param bound null for all interfaces
 */
record ParticipantAddress(String advertised, InetAddress bound) {
  // An address for documentation, to which only the default route leads.
  private static final String ANY_REMOTE_HOST = "192.0.2.1";
  private static final String LOOPBACK = "localhost|127\\.[0-9.]+|::1";

  /**
   * Listens only on the interface of the host. If the host is no address of this machine, as behind
   * a container's port mapping, calls may arrive on any interface.
   *
   * @param host null for the address from which this machine reaches the coordinator
   */
  static ParticipantAddress of(String host, String coordinatorHost) {
    if (host != null) {
      return new ParticipantAddress(host, interfaceOf(host, coordinatorHost));
    }
    InetAddress own = sourceTowards(coordinatorHost).orElseGet(() -> guess(coordinatorHost));
    // Without the zone of an IPv6 address, which is meaningless on another machine.
    return new ParticipantAddress(own.getHostAddress().replaceFirst("%.*", ""), own);
  }

  URI url(String scheme, int port) {
    String host = advertised.contains(":") ? "[" + advertised + "]" : advertised;
    return URI.create(scheme + "://" + host + ":" + port + ParticipantServer.PATH);
  }

  private static InetAddress interfaceOf(String host, String coordinatorHost) {
    try {
      InetAddress address = InetAddress.getByName(host);
      if (!address.isLoopbackAddress()) {
        return NetworkInterface.getByInetAddress(address) == null ? null : address;
      }
      // Debian resolves the machine's own name to a loopback address, and other machines do not.
      boolean isMeant =
          host.matches(LOOPBACK)
              || sourceTowards(coordinatorHost).filter(InetAddress::isLoopbackAddress).isPresent();
      return isMeant ? address : null;
    } catch (IOException unknownHere) {
      return null;
    }
  }

  /** Reads the routing table, for which a datagram socket needs to send nothing. */
  private static Optional<InetAddress> sourceTowards(String host) {
    try (var socket = new DatagramSocket()) {
      socket.connect(new InetSocketAddress(InetAddress.getByName(host), 9));
      return Optional.of(socket.getLocalAddress()).filter(own -> !own.isAnyLocalAddress());
    } catch (IOException noRoute) {
      return Optional.empty();
    }
  }

  /** The name of a coordinator's container resolves only once that container has started. */
  private static InetAddress guess(String coordinatorHost) {
    InetAddress own = sourceTowards(ANY_REMOTE_HOST).orElseGet(InetAddress::getLoopbackAddress);
    String message =
        "there is no route to %s yet, so the participant listens on %s; set %s to change that";
    System.getLogger("trypact")
        .log(
            WARNING,
            message.formatted(coordinatorHost, own.getHostAddress(), TrypactProperties.HOST));
    return own;
  }
}
