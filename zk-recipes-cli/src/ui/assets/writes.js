// Creating, editing and deleting nodes. A write applies only to the version that the user saw.

import { get } from "./api.js";
import { areEqual, isPlainText, jsonError, toBase64 } from "./bytes.js";
import { h } from "./dom.js";
import { Editor } from "./editor.js";
import { Form } from "./form.js";
import { count, showPath } from "./format.js";
import { NO_SESSION, describeSize, readNode, showData } from "./node.js";
import { childPath } from "./path.js";
import { nodeLink } from "./route.js";
import { button } from "./widgets.js";

/** The sizes of a `SharedCount` and of a `DistributedAtomicLong`. */
const COUNTER_SIZES = [4, 8];

const paragraph = (...content) => h("p", {}, content);

const target = ({ path, stat }) => ({ path, version: stat.dataVersion, czxid: stat.cZxid });

/**
 * Returns the buttons that change `node`, whose Stat must be readable.
 * `afterDelete` has the `next` and `onSuccess` options of `Form.send`.
 */
export function writeButtons(node, prefersHex, afterDelete) {
  return h(
    "div.actions",
    {},
    node.bytes && button("Edit data", () => edit(node, prefersHex), { id: "edit" }),
    button("Add child", () => create(node.path), { id: "create" }),
    node.path !== "/" && button("Delete", () => remove(node, afterDelete), { id: "delete" }),
  );
}

function create(parent) {
  const name = h("input.mono", { name: "name", required: "", autocomplete: "off" });
  const editor = new Editor(new Uint8Array());
  const hint = h("p.muted", {}, "The node is persistent, with the open ACL world:anyone:cdrwa.");
  const fields = [h("label", {}, "Name", name), editor.element, hint];
  const hasInput = () => name.value !== "" || editor.isChanged;
  const form = new Form(`Add a child to ${showPath(parent)}`, fields, "Create", send, hasInput);

  function send() {
    const path = childPath(parent, name.value);
    const write = { op: "create", path, data: toBase64(editor.bytes()) };
    const findFocus = () => document.querySelector(".list [aria-current]");
    const next = { url: nodeLink(path), findFocus };
    return form.send(write, { success: `Created ${showPath(path)}.`, next });
  }
}

/** Edits `node`, which is replaced by a later version once the user has seen that one. */
function edit(node, prefersHex) {
  const { path } = node;
  const editor = new Editor(node.bytes, prefersHex);
  const shown = showPath(path);
  const form = new Form(`Edit ${shown}`, editor.element, "Save", save, () => editor.isChanged);
  editor.focus();

  function save() {
    const bytes = editor.bytes();
    if (areEqual(bytes, node.bytes) && !form.mayHaveWritten) {
      const version = `version ${node.stat.dataVersion} of ${shown}`;
      return form.finish(`Your input equals ${version}, so nothing was written.`);
    }
    const warning = describeRisk(node.bytes, bytes, editor.isText);
    if (!warning) return send();
    return form.ask(paragraph(warning), [["Save anyway", send]], { maySubmit: true });
  }

  function send() {
    const bytes = editor.bytes();
    const success = `Saved ${count(bytes.length, "byte")} to ${shown}.`;
    const write = { op: "set", data: toBase64(bytes), ...target(node) };
    return form.send(write, { success, onConflict });
  }

  async function onConflict() {
    const current = await readAgain(path);
    const overwrite = () => {
      node = current;
      return save();
    };
    const reload = async () => {
      node = await form.waitFor(readAgain(path), "Reading the node…");
      editor.load(node.bytes);
      editor.focus();
    };
    form.ask(describeConflict(node, current), [
      ["Overwrite it with my input", overwrite],
      ["Discard my input and reload", reload],
    ]);
  }
}

/** Says why the clients that read the data `before` might fail to read `after`, if they might. */
function describeRisk(before, after, isText) {
  if (!isPlainText(before)) {
    if (isText) return "The node holds binary data, but your input is text.";
    if (COUNTER_SIZES.includes(before.length) && after.length !== before.length) {
      return `If this is a counter, it needs ${before.length} bytes, not ${after.length}.`;
    }
  }
  const problem = !jsonError(before) && jsonError(after);
  return problem && `The node holds valid JSON, but your input does not parse: ${problem}`;
}

function remove(node, afterDelete) {
  const { path } = node;
  const hint = paragraph("This cannot be undone. It fails if another client changes the node.");
  const form = new Form(`Delete ${showPath(path)}`, hint, "Delete", () => send(node));
  if (node.stat.ephemeralOwner !== NO_SESSION) askFirst(node);

  async function askFirst(seen, conflict) {
    const isOwned = seen.stat.ephemeralOwner !== NO_SESSION;
    if (isOwned) form.ask([conflict, paragraph("Looking up the node’s owner…")], []);
    const owner = isOwned && paragraph(await describeOwner(seen));
    form.ask([conflict, owner], [["Delete anyway", () => send(seen)]]);
  }

  function send(seen) {
    return form.send(
      { op: "delete", ...target(seen) },
      {
        success: `Deleted ${showPath(path)}.`,
        ...afterDelete,
        onConflict: async () => {
          const current = await readAgain(path);
          await askFirst(current, describeConflict(seen, current));
        },
      },
    );
  }
}

/** Reads the node at `path` after a conflict. */
async function readAgain(path) {
  const failure = `${showPath(path)} has changed since you opened it, and cannot be read again`;
  const current = await readNode(path, { fresh: true }).catch((error) => {
    throw new Error(`${failure}: ${error.message}`);
  });
  if (!current.bytes) throw new Error(`${failure}: permission denied (NoAuth)`);
  return current;
}

function describeConflict(seen, { bytes, stat }) {
  const change = stat.cZxid === seen.stat.cZxid ? "has changed" : "was deleted and created again";
  return [
    paragraph(
      `The node ${change} since you opened it, so this attempt had no effect. `,
      `It is now at version ${stat.dataVersion} (${describeSize(bytes)}):`,
    ),
    showData(bytes),
  ];
}

/** Says whom deleting an ephemeral node affects. Its session is live, or the node would be gone. */
async function describeOwner({ path, stat }) {
  const session = `Session ${stat.ephemeralOwner}`;
  const unknownUse = `${session} owns this node, and may hold a lock, lease or claim with it.`;
  let contender;
  try {
    contender = await get("contender", { path });
  } catch (error) {
    return `${unknownUse} Its recipe could not be read: ${error.message}.`;
  }
  if (!contender) return unknownUse;
  const { kind, recipe, label, holds } = contender;
  const owner = label ? [h("strong", {}, label), ` (session ${stat.ephemeralOwner})`] : session;
  const role = holds ? "holds" : "waits for, and may soon hold,";
  return [
    owner,
    ` ${role} the ${kind} ${showPath(recipe)} with this node. `,
    "If the owner does not notice the deletion, two clients may act as the holder.",
  ];
}
