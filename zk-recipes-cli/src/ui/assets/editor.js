// Controls that change something: node edits and the demo's faults.

import { link, post, requestRefresh } from "./api.js";
import { h, notice, patch } from "./dom.js";
import * as format from "./format.js";

const dialog = document.getElementById("dialog");
const closeButton = (label) =>
  h("button", { type: "button", onclick: () => dialog.close() }, label);

function show(title, ...content) {
  dialog.replaceChildren(h("h3", { id: "dialog-title" }, title), ...content);
  dialog.showModal();
}

function describe(error) {
  // `fetch` fails with these types, without a response.
  const isUnanswered = error instanceof TypeError || error instanceof DOMException;
  return isUnanswered ? "zk ui did not respond; the change may have taken effect." : error.message;
}

/** Opens a form that stays open, with its input, until `submit` succeeds. */
function showForm(title, fields, verb, submit) {
  const errors = h("div", { role: "alert" });
  const button = h("button.primary", { type: "submit" }, verb);
  const onsubmit = async (event) => {
    event.preventDefault();
    button.disabled = true;
    try {
      await submit();
      dialog.close();
    } catch (error) {
      patch(errors, notice("bad", describe(error)));
    }
    button.disabled = false;
    requestRefresh();
  };
  const actions = h("div.actions", {}, closeButton("Cancel"), button);
  show(title, h("form.stack", { onsubmit }, fields, errors, actions));
}

const field = (label, input) => h("label", {}, label, input);

const encodeText = (text) => new TextEncoder().encode(text);

function edit(path, bytes, seen) {
  const text = format.decodeText(bytes);
  // A text area would silently change carriage returns.
  const isText = text !== null && !text.includes("\r");
  const input = h("textarea.mono", { rows: 12, spellcheck: "false" });
  input.value = isText ? text : format.toHex(bytes);
  const label = `Data of version ${seen.version}${isText ? "" : ", in hexadecimal"}`;
  showForm(`Edit ${path}`, field(label, input), "Save", () => {
    const data = format.toBase64(isText ? encodeText(input.value) : format.fromHex(input.value));
    return post("write", { op: "set", path, data, ...seen });
  });
}

function create(parent) {
  const [name, data] = [h("input.mono", { required: "" }), h("textarea.mono", { rows: 6 })];
  const hint = h("p.muted", {}, "The node is persistent, with the open ACL world:anyone:cdrwa.");
  const fields = [field("Name", name), field("Data", data), hint];
  showForm(`Add a child to ${parent}`, fields, "Create", () => {
    const path = format.childPath(parent, name.value);
    return post("write", { op: "create", path, data: format.toBase64(encodeText(data.value)) });
  });
}

function remove(path, seen) {
  const warning = h("p", {}, `This deletes the node if it is still at version ${seen.version}.`);
  showForm(`Delete ${path}`, warning, "Delete", async () => {
    await post("write", { op: "delete", path, ...seen });
    location.assign(link("tree", { path: format.parentPath(path) }));
  });
}

/** Returns the buttons that change a node. They apply only to the version that the user saw. */
export function writeButtons(path, bytes, seen) {
  return h(
    "div.actions",
    {},
    bytes && h("button", { id: "edit", onclick: () => edit(path, bytes, seen) }, "Edit data"),
    h("button", { id: "create", onclick: () => create(path) }, "Add child"),
    path !== "/" && h("button", { id: "delete", onclick: () => remove(path, seen) }, "Delete"),
  );
}

export function demoButton(label, action) {
  const onclick = async () => {
    try {
      await post("demo", action);
    } catch (error) {
      show(`${label} failed`, h("p", {}, describe(error)), closeButton("Close"));
    }
    requestRefresh();
  };
  const attributes = { onclick, "data-action": action.action, "data-member": action.member };
  return h("button", { ...attributes, "data-item": "" }, label);
}

export const expireButton = (session) =>
  demoButton("Expire session", { action: "expire", session });
