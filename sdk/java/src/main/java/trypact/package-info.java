/**
 * Initiators and participants of trypact transactions.
 *
 * <p>A {@link trypact.Client} connects to the coordinator and starts each {@link
 * trypact.Transaction}. A {@link trypact.Participant} runs the handlers of its actions. This
 * package needs no framework; {@code trypact.spring} and its neighbours adapt it to one.
 */
package trypact;
