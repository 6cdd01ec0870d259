/**
 * Serves the actions that the coordinator calls.
 *
 * <p>A {@link trypact.participant.Participant} runs each {@link trypact.participant.Handler} in one
 * local transaction with the fence, which makes the handler idempotent. {@link
 * trypact.participant.LocalTransactions} opens that transaction, and {@link
 * trypact.participant.ParticipantServer} receives the calls.
 */
package trypact.participant;
