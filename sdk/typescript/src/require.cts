// The entry for `require`. Unlike `import`, it would return undefined for a removed export, and the
// application would fail only when it uses that name, for example after its first cancelled order.

import library = require("./index.js");
import options = require("./options.js");

const removed = options.rejectOldNames(
  {},
  { TrypactError: "TransactionCancelled or RequestRefused", Expiring: "Reserved" },
);

// The old names are inherited, because tsc compiles `import * as` to a copy of all own properties,
// and a spread of that copy would read them. `__esModule` would prevent the copy, but would also
// break a default import.
export = Object.setPrototypeOf({ ...library }, removed);
