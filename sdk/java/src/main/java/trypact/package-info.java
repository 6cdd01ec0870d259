/**
 * The enums that initiators and participants of trypact transactions share.
 *
 * <p>Start with {@link trypact.client.Client} to run a transaction, and with {@link
 * trypact.participant.Participant} to serve its branches. Neither needs a framework; {@code
 * trypact.spring}, {@code trypact.feign} and {@code trypact.dubbo} adapt them to one.
 */
package trypact;
