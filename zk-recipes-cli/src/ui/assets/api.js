// Requests to `zk ui`.

const TIMEOUT_MS = 30_000;

/** Moves the token out of the URL, so that links can be shared. Storage is private to this port. */
export function adoptToken() {
  const token = location.hash.match(/^#token=([\w-]+)$/)?.[1];
  if (!token) return;
  localStorage.setItem("token", token);
  history.replaceState(null, "", "#/recipes");
}

/** A failed request. Its HTTP `status` is `null` if `zk ui` did not respond. */
class ApiError extends Error {
  constructor(message, status, isOutcomeUnknown) {
    super(message);
    this.status = status;
    this.isOutcomeUnknown = isOutcomeUnknown;
  }
}

async function request(url, options, timeoutMs) {
  const headers = {
    authorization: `Bearer ${localStorage.getItem("token")}`,
    "content-type": "application/json",
  };
  const signal = AbortSignal.timeout(timeoutMs);
  let response, body;
  try {
    response = await fetch(`/api/${url}`, { ...options, headers, signal });
    const isJson = response.headers.get("content-type") === "application/json";
    body = await (isJson ? response.json() : response.text());
  } catch {
    const timeout = `no reply arrived within ${timeoutMs / 1000} s`;
    throw new ApiError(signal.aborted ? timeout : "zk ui did not respond", null, true);
  }
  if (response.ok) return body;
  throw new ApiError(body.error ?? body, response.status, Boolean(body.is_outcome_unknown));
}

export function get(name, params = {}, timeoutMs = TIMEOUT_MS) {
  return request(`${name}?${new URLSearchParams(params)}`, {}, timeoutMs);
}

export function post(name, body) {
  return request(name, { method: "POST", body: JSON.stringify(body) }, TIMEOUT_MS);
}
