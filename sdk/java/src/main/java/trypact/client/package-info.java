/**
 * Starts transactions, propagates them to other services, and joins them there.
 *
 * <p>A {@link trypact.client.Client} creates each {@link trypact.client.Transaction}:
 *
 * <pre>{@code
 * client.transaction("pay", orderId).execute(Branch.tcc("bank.debit", debit));
 * }</pre>
 *
 * <p>This call returns only if the transaction is confirmed. Otherwise it throws {@link
 * trypact.client.TransactionCancelled}, {@link trypact.client.RequestRefused} or {@link
 * trypact.client.OutcomeUnknown}.
 */
package trypact.client;
