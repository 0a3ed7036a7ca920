// The entry point of the page's script, from which hack/generate-js builds bundle.js.

import "./signin.js";
import "./main.js";
import "./holding.js";
