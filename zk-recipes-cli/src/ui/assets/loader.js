// The data of one view.

/** Loads data with one request at a time, so that a silent server causes no backlog. */
export class Loader {
  /** The last data that was loaded, which may belong to earlier parameters. */
  data = null;
  /** The error of the last request, if it failed. */
  error = null;
  /** When `data` was read from ZooKeeper, by `performance.now`, which is never set back. */
  readAt = 0;
  #loadedAt = 0;
  #nextParams = null;
  #isLoading = false;
  #request;
  #onChange;

  constructor(request, onChange) {
    this.#request = request;
    this.#onChange = onChange;
  }

  /** The time since `data` arrived, or 0 if there is none. */
  get silenceMs() {
    return this.data ? Date.now() - this.#loadedAt : 0;
  }

  /** Loads the data for `params`, after the request in progress. */
  async load(params) {
    this.#nextParams = params;
    if (this.#isLoading) return;
    this.#nextParams = null;
    this.#isLoading = true;
    try {
      this.data = await this.#request(params);
      this.#loadedAt = Date.now();
      this.readAt = performance.now() - (this.data?.age_ms ?? 0);
      this.error = null;
    } catch (error) {
      this.error = error;
    }
    this.#isLoading = false;
    this.#onChange();
    if (this.#nextParams) this.load(this.#nextParams);
  }

  clear() {
    this.data = null;
    this.error = null;
  }
}
