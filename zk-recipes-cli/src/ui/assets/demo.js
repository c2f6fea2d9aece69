// The buttons that inject the demo's faults.

import { post } from "./api.js";
import { announce, describeFailure } from "./outcomes.js";
import { requestRefresh } from "./route.js";
import { button } from "./widgets.js";

export function demoButton(label, action) {
  const onclick = async () => {
    try {
      await post("demo", action);
    } catch (error) {
      announce("bad", `${label}: ${describeFailure(error)}`);
    }
    requestRefresh();
  };
  const attributes = { "data-action": action.action, "data-member": action.member };
  return button(label, onclick, { ...attributes, "data-item": "" });
}

export const expireButton = (session, label = "Expire session") =>
  demoButton(label, { action: "expire", session });
