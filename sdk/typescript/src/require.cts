// The entry for `require`. Unlike `import`, it would return undefined for a removed export, and the
// application would fail only when it uses that name, for example after its first cancelled order.

import library = require("./index.js");
import options = require("./options.js");

export = options.rejectOldNames(
  { ...library },
  { TrypactError: "TransactionCancelled or RequestRefused", Expiring: "Reserved" },
);
