// Passes the payload of a call through the `parse` of its action, before the handler runs.

import type { Route } from "./actions.js";
import { Refuse } from "./answers.js";
import type { ArrivedCall, CallRequest } from "./call.js";
import { GeneratedValues } from "./generated.js";
import { givesUp } from "./local-pivot.js";
import { Secrets } from "./masking.js";

/**
 * Returns the call for the application, with the payload that the action's `parse` returns.
 * @internal
 */
export async function parsed<T extends ArrivedCall>(
  route: Route<any>,
  request: CallRequest,
  call: T,
): Promise<T> {
  try {
    const payload = route.parse ? await route.parse(call.payload) : call.payload;
    return { ...call, payload };
  } catch (error) {
    if (error instanceof Refuse) throw error;
    const problem = `${(error as Error)?.message ?? error}`;
    const reason = `invalid payload: ${new Secrets(request.documents).mask(problem)}`;
    // Another release of a local pivot's service may be able to read the payload.
    if (route.isLocalPivot && !givesUp(request)) throw new TypeError(reason, { cause: error });
    // A retry would have the same payload, so this is a refusal.
    throw new Refuse(reason, true);
  }
}

/**
 * Returns the parsed call, and the JSON of the values that `parse` has generated for its branch.
 * @internal
 */
export async function parsedWithGenerated<T extends ArrivedCall>(
  route: Route<any>,
  request: CallRequest,
  call: T,
): Promise<{ call: T; generated?: string }> {
  if (!route.parse || (call.operation === "deliver" && !route.isExternal)) {
    return { call: await parsed(route, request, call) };
  }
  const values = new GeneratedValues(call.payload);
  const first = await parsed(route, request, call);
  const again = async () =>
    (await parsed(route, request, { ...call, ...request.takeInputs() })).payload;
  return { call: first, generated: await values.find(first.payload, again) };
}
