// Ends a pending operation, and reports its answer to the coordinator.

import { AlreadyCompleted, CancelledBeforeCompletion, CompletionTooEarly } from "./answers.js";
import { checkResultSize, isPending, Refuse, rejectFalse, Reserved, valueOf } from "./answers.js";
import type { Key } from "./call.js";
import { BRIEF_DEADLINE_MS, type Coordinator, type Path } from "./coordinator.js";
import type { Fence, Session } from "./fence.js";
import { Interruptions } from "./interruptions.js";
import { parse, stringifyResult } from "./json.js";
import type { Log } from "./log.js";
import { isError } from "./realms.js";

const STAYS_PENDING = "the operation stays pending; to refuse, pass new Refuse(reason)";
const NOT_UNDONE =
  "trypact: the Try stays pending, because its refusal would keep its writes: no Cancel follows " +
  "a pivot or a step after it; pass an effect that undoes these writes, or that does nothing " +
  "if there are none";

/** The errors for the results of `trypact_finish` that have written nothing. */
const NOT_PENDING = new Map<string | null, new () => Error>([
  ["too_early", CompletionTooEarly],
  ["already_completed", AlreadyCompleted],
  ["cancelled", CancelledBeforeCompletion],
]);

/** The completion of one operation, as `Participant.complete` describes it. */
export class Completion<C> {
  constructor(
    private readonly fence: Fence<C>,
    private readonly coordinator: Coordinator,
    private readonly key: Key,
    private readonly log: Log,
  ) {}

  async complete(result: unknown, effect?: (db: C) => Promise<unknown>): Promise<void> {
    const answer = answerOf(result);
    try {
      await this.#finish(answer, effect);
    } catch (error) {
      if (error instanceof CompletionTooEarly) throw (await this.#endOfBranch()) ?? error;
      // The first report may have been lost.
      if (error instanceof AlreadyCompleted) await this.#report();
      throw error;
    }
    // A null result keeps the provisional result, so the report must read it from the row.
    await this.#report(this.key.operation === "try" && answer.ok === null ? undefined : answer);
  }

  /** Commits the answer together with its effect. */
  async #finish(answer: Answer, effect?: (db: C) => Promise<unknown>): Promise<void> {
    const { fence, key } = this;
    const { xid, branchId, operation, runNumber } = key;
    const finish = async (session: Session<C>) => {
      // The routine decodes a reason, so the escapes of a character set must be part of its text.
      const refused = answer.refused && (await session.storable(answer.refused));
      if ("ok" in answer) checkResultSize(await session.storable(stringifyResult(answer.ok)));
      const json = stringifyResult({ ...answer, refused });
      return session.call(
        "trypact_finish_run",
        xid,
        branchId,
        operation,
        json,
        `${runNumber ?? ""}`,
      );
    };
    await fence.transact(key, async (session) => {
      const outcome = await finish(session);
      const Failure = NOT_PENDING.get(outcome);
      if (Failure) throw new Failure();
      if (outcome !== "completed") return;
      if (!effect) {
        if ("refused" in answer && operation === "try") throw new TypeError(NOT_UNDONE);
        return;
      }
      await session.call("trypact_begin_effect", xid, branchId, operation);
      const interruptions = new Interruptions(session);
      rejectFalse(await fence.lend(session, effect, interruptions.note), STAYS_PENDING);
      await interruptions.check();
      await session.call("trypact_end_effect", xid, branchId);
    });
    if (!fence.isPool) await fence.checkCommit(key, finish);
  }

  /**
   * Returns the error for a branch that has ended. The fence finds a completion too early if its row
   * is missing, but that row may also have been cleaned up.
   */
  async #endOfBranch(): Promise<Error | undefined> {
    const { xid, branchId, operation } = this.key;
    const options = { signal: AbortSignal.timeout(BRIEF_DEADLINE_MS) };
    const found = await this.coordinator.send("GET", [xid], undefined, options).catch(() => null);
    // After its retention a transaction has no branches, and its own state stands for theirs.
    const branch = found?.branches.length
      ? found.branches.find(({ id }) => id === branchId)
      : found;
    switch (branch?.state) {
      case "confirmed":
      case "refused":
      case "delivered":
      case "skipped":
        return new AlreadyCompleted();
      case "cancelled":
      case "not_needed":
        return operation === "try" || operation === "confirm"
          ? new CancelledBeforeCompletion()
          : new AlreadyCompleted();
    }
  }

  /** Reports an answer, by default the one that the row holds. A failure is only logged. */
  async #report(answer?: Answer): Promise<void> {
    const { xid, branchId, operation } = this.key;
    try {
      answer ??= await this.#storedAnswer();
      if (!answer) return;
      const path: Path = [xid, "branches", branchId, "report"];
      const options = { signal: AbortSignal.timeout(BRIEF_DEADLINE_MS), field: "accepted" };
      await this.coordinator.send("POST", path, { ...answer, operation }, options);
    } catch (error) {
      this.log(`trypact: a report for ${xid} has failed`, error);
    }
  }

  async #storedAnswer(): Promise<Answer | undefined> {
    const { xid, branchId, operation } = this.key;
    const stored = await this.fence.transact(this.key, (session) =>
      session.call("trypact_completed_answer", xid, branchId, operation),
    );
    return stored === null ? undefined : (parse(stored, true) as Answer);
  }
}

/** The answer with which a pending operation ends. */
interface Answer {
  ok?: unknown;
  expires_at?: string;
  refused?: string;
  failed?: boolean;
}

function answerOf(result: unknown): Answer {
  rejectFalse(result, STAYS_PENDING);
  if (result instanceof Refuse) return { refused: result.reason, failed: result.failed };
  if (isError(result)) throw result;
  if (isPending(result)) throw new TypeError(`trypact: Pending is no result; ${STAYS_PENDING}`);
  const ok = valueOf(result) ?? null;
  return result instanceof Reserved ? { ok, expires_at: result.expiresAt.toISOString() } : { ok };
}
