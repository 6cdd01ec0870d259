// stalls.js: a participant that sells seats, without an SDK.
"use strict";

const fs = require("node:fs");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [coordinator = "127.0.0.1:7000", file = "stalls.log", proto = "proto"] = process.argv.slice(2);
const { trypact } = grpc.loadPackageDefinition(
  loader.loadSync(["trypact/v1/participant.proto", "trypact/v1/registry.proto"], {
    includeDirs: [proto],
    keepCase: true,
    enums: String,
    longs: Number,
  }),
);

// The database is a file of JSON lines. Each line is one state of a branch, written to disk before
// the answer is sent. The free seats are computed from the branches, so both are consistent.
let free = 10;
const branches = new Map();

function apply(branch) {
  const { state: before } = branches.get(branch.key) ?? {};
  if (branch.state === "TRIED") free -= branch.seats;
  if (branch.state === "CANCELLED" && before === "TRIED") free += branch.seats;
  branches.set(branch.key, branch);
}

const lines = fs.existsSync(file) ? fs.readFileSync(file, "utf8").split("\n") : [""];
// A crash may have left an incomplete line, for which no answer was sent.
const incomplete = lines.pop();
lines.map((line) => JSON.parse(line)).forEach(apply);
const log = fs.openSync(file, "a");
if (incomplete) fs.ftruncateSync(log, fs.fstatSync(log).size - Buffer.byteLength(incomplete));

function write(branch) {
  fs.writeSync(log, JSON.stringify(branch) + "\n");
  fs.fsyncSync(log);
  apply(branch);
}

// The answer of each operation depends on the state of its branch. Calls may be repeated, delayed,
// or arrive in the wrong order.
const ok = (seats) => ({ ok: { result: Buffer.from(seats ? JSON.stringify({ seats }) : "") } });
const refused = (reason) => ({ refused: { reason } });

// Returns the number of seats, or undefined if the payload is invalid.
function parseSeats(payload) {
  try {
    const { seats } = JSON.parse(payload) ?? {};
    return Number.isInteger(seats) && seats > 0 ? seats : undefined;
  } catch {
    return undefined;
  }
}

const operations = {
  Try(call, key, branch) {
    if (branch?.state === "REFUSED") return refused(branch.reason);
    if (branch?.state === "CANCELLED") return refused("ALREADY_CANCELLED: no Try after Cancel");
    if (branch) return ok(branch.seats);
    const seats = parseSeats(call.payload);
    if (seats <= free) {
      write({ key, state: "TRIED", seats });
      return ok(seats);
    }
    const reason = seats ? `sold_out: ${free} left` : 'bad_request: send {"seats": N}, N above 0';
    write({ key, state: "REFUSED", reason });
    return refused(reason);
  },
  Confirm(call, key, branch) {
    if (branch?.state === "TRIED") write({ ...branch, state: "CONFIRMED" });
    else if (branch?.state !== "CONFIRMED") return refused("NOT_TRIED: no Try to confirm");
    return ok();
  },
  Cancel(call, key, branch) {
    if (branch?.state === "CONFIRMED") return refused("ALREADY_CONFIRMED: no Cancel after Confirm");
    // Even without a Try, so that a delayed Try is refused.
    if (branch?.state !== "REFUSED") write({ seats: 0, ...branch, key, state: "CANCELLED" });
    return ok();
  },
};

// The coordinator sends this key with each call. It is null before the registration. Without a
// coordinator, as in tests, it is not checked.
let callKey = null;
// Resolves when Register has ended. The first call can arrive before its response with the key.
let registration = Promise.resolve();

function serve(name) {
  const handle = ({ request: { call }, metadata }, answer) => {
    const keys = metadata.get("trypact-call-key")[0]?.split(" ") ?? [];
    if (coordinator && !keys.includes(callKey)) {
      return answer({ code: grpc.status.UNAUTHENTICATED, details: "the call key is wrong" });
    }
    if (name === "Try" && Date.now() * 1000 > call.not_after_us) {
      const error = { failure: "FAILURE_TRY_TOO_LATE", message: "the Try is too late" };
      return answer(null, { answer: { error } });
    }
    const key = `${call.xid} ${call.branch_id}`;
    const result = operations[name](call, key, branches.get(key));
    console.log(`${name} ${key}: ${Object.keys(result)[0]}, ${free} free`);
    answer(null, { answer: result });
  };
  return (rpc, answer) => registration.then(() => handle(rpc, answer)).catch(answer);
}

// The coordinator calls only registered participants. Registrations expire unless renewed.
const instance = { participant: "stalls", instance: "stalls-1" };
const registry =
  coordinator && new trypact.v1.RegistryService(coordinator, grpc.credentials.createInsecure());
let intervalMs = 1000;

function register(endpoint) {
  const actions = [{ verb: "book", kinds: ["BRANCH_KIND_TCC"] }];
  const options = { deadline: Date.now() + 5000 };
  let ended;
  registration = new Promise((resolve) => (ended = resolve));
  registry.Register({ ...instance, endpoint, actions }, options, (error, reply) => {
    if (!error) {
      callKey = reply.call_key;
      instance.instance = reply.instance;
      console.log(`stalls is registered with the coordinator, ${free} free`);
    }
    ended();
    intervalMs = error ? 1000 : reply.heartbeat_interval_ms;
    setTimeout(error ? register : renew, intervalMs, endpoint);
  });
}

function renew(endpoint) {
  registry.Renew(instance, { deadline: Date.now() + 5000 }, (error, reply) => {
    if (!error && !reply.known) return register(endpoint);
    if (!error) callKey = reply.call_key;
    setTimeout(renew, intervalMs, endpoint);
  });
}

const server = new grpc.Server();
server.addService(trypact.v1.ParticipantService.service, {
  Try: serve("Try"),
  Confirm: serve("Confirm"),
  Cancel: serve("Cancel"),
});
server.bindAsync("127.0.0.1:0", grpc.ServerCredentials.createInsecure(), (error, port) => {
  if (error) throw error;
  console.log(`stalls is served at 127.0.0.1:${port}`);
  if (registry) register(`127.0.0.1:${port}`);
});
