// The server that `Participant.start` opens for the coordinator's calls.

import dgram from "node:dgram";
import { lookup } from "node:dns/promises";
import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import { type AddressInfo, isIPv6 } from "node:net";
import { setImmediate } from "node:timers/promises";

import { createCertificate } from "./certificate.js";
import type { Instance, InstanceUrl } from "./instance.js";
import { describe } from "./log.js";
import { variable } from "./text.js";
import { waitAtMost } from "./waiting.js";

// Longer than the coordinator keeps an idle connection, so that it never reuses a closed one.
const IDLE_CONNECTION_MS = 300_000;
// How long a stop waits for running calls; less than the 30 s after which Kubernetes kills a pod.
const DRAIN_TIMEOUT_MS = 20_000;
const LISTEN = /^(?:\[(?<ipv6>.+)\]|(?<host>[^:]*)):(?<first>\d+)(?:-(?<last>\d+))?$/;
const HAS_PORT = /^(\[.+\]|[^:]+):\d+$/;
const ALL_ADDRESSES = ["", "0.0.0.0", "::"];

/** The values of TRYPACT_PARTICIPANT_LISTEN and TRYPACT_PARTICIPANT_ADVERTISE, or "". */
export interface Addresses {
  listen: string;
  advertise: string;
}

export interface OwnPort {
  server: http.Server;
  url: InstanceUrl;
  /** In PEM, if the server has TLS. */
  certificate: string | undefined;
}

export function addressesOfEnvironment(): Addresses {
  return {
    listen: variable("TRYPACT_PARTICIPANT_LISTEN"),
    advertise: variable("TRYPACT_PARTICIPANT_ADVERTISE"),
  };
}

/** Returns a listening server, which has TLS if the coordinator has. */
export async function openPort(
  coordinator: URL,
  { listen, advertise }: Addresses,
  listener: http.RequestListener,
): Promise<OwnPort> {
  const { host, first, last } = parseListen(listen || ":0");
  const isSpecific = !ALL_ADDRESSES.includes(host);
  let reached = advertise || (isSpecific ? host : "");
  // The name of a coordinator's container resolves only once that container has started.
  reached ||= await addressTowards(coordinator, host).catch(() => "");
  const tls = coordinator.protocol === "https:" ? createCertificate() : undefined;
  const server = tls ? https.createServer(tls, listener) : http.createServer(listener);
  server.keepAliveTimeout = IDLE_CONNECTION_MS;
  const port = await bind(server, listen || advertise ? host : reached, first, last);
  const urlAt = (address: string) => {
    const authority = HAS_PORT.test(address)
      ? address
      : `${isIPv6(address) ? `[${address}]` : address}:${port}`;
    return `${coordinator.protocol}//${authority}/trypact`;
  };
  const url = reached ? urlAt(reached) : async () => urlAt(await addressTowards(coordinator, host));
  return { server, url, certificate: tls?.cert };
}

/** Deregisters an instance, waits for its calls, and closes its server. */
export async function drain(instance: Instance, server: http.Server): Promise<void> {
  const finishCalls = async () => {
    await instance.stop();
    server.close();
    // It waits again for a call that another coordinator has sent before it loaded the
    // deregistration.
    await instance.stop();
    // The listener writes each response after the end of its call.
    await setImmediate();
  };
  await waitAtMost(finishCalls(), DRAIN_TIMEOUT_MS);
  if (server.listening) server.close();
  server.closeAllConnections();
}

function parseListen(listen: string) {
  const fields = LISTEN.exec(listen)?.groups;
  const first = Number(fields?.first);
  const last = Number(fields?.last ?? first);
  if (fields && first <= last && last <= 65535) {
    return { host: fields.ipv6 ?? fields.host!, first, last };
  }
  throw new TypeError(
    "trypact: TRYPACT_PARTICIPANT_LISTEN must have the form HOST:PORT or HOST:FIRST-LAST, as in " +
      `0.0.0.0:7100-7115, got ${listen}`,
  );
}

/** Listens on the first free port of a range, and returns that port. */
async function bind(server: http.Server, host: string, first: number, last: number) {
  for (let port = first; ; port++) {
    try {
      // Each worker of Node's cluster mode needs its own port, because it has its own certificate.
      await once(server.listen({ host: host || undefined, port, exclusive: true }), "listening");
      return (server.address() as AddressInfo).port;
    } catch (cause) {
      if (port < last && (cause as NodeJS.ErrnoException).code === "EADDRINUSE") continue;
      const remedy = "set TRYPACT_PARTICIPANT_LISTEN to an address of this machine with free ports";
      throw new Error(`trypact: ${describe(cause)}; ${remedy}`, { cause });
    }
  }
}

/** Returns this machine's address on the route to the coordinator. It sends no packet. */
async function addressTowards(coordinator: URL, listenHost: string): Promise<string> {
  try {
    const found = await lookup(coordinator.hostname.replace(/^\[|\]$/g, ""), { all: true });
    // "localhost" and many services have both families, and "0.0.0.0" serves only IPv4.
    const { address, family } = found.find((each) => each.family === 4) ?? found[0]!;
    if (family === 6 && listenHost === "0.0.0.0") throw new Error("it has only IPv6");
    const socket = dgram.createSocket(family === 6 ? "udp6" : "udp4");
    try {
      socket.bind({ exclusive: true });
      socket.connect(Number(coordinator.port) || 443, address);
      await once(socket, "connect");
      return socket.address().address;
    } finally {
      socket.close();
    }
  } catch (cause) {
    throw new Error(
      `no route leads to the coordinator at ${coordinator.host} (${describe(cause)}); ` +
        "check TRYPACT_URL, or set TRYPACT_PARTICIPANT_ADVERTISE to the host of this process",
      { cause },
    );
  }
}
