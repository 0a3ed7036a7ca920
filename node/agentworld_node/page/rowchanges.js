// Load every change of one table row, so that a chart of the row need not be sampled.

import { Feed } from "./feed.js";

const [MAX_CHANGES, MAX_REQUESTS] = [256, 32];

export class RowChanges {
  #feed;

  /** Start loading the changes of the row with a state key, up to a height. */
  constructor(key, height) {
    this.key = key;
    this.#feed = new Feed({ entry: key }, () => true, height);
    this.#feed.search(MAX_CHANGES + 1, MAX_REQUESTS);
  }

  get isLoading() {
    return this.#feed.isSearching;
  }

  /** The first and the last block that have been searched. */
  get range() {
    return [this.#feed.lowest, this.#feed.top];
  }

  /**
   * Return the changes as [height, row], oldest first, and start loading any newer ones up to a height.
   *
   * The result is null while they are loading, and if there are too many or a request has failed.
   */
  read(height) {
    const { isDone, rows, failure } = this.#feed;
    if (!isDone || failure || rows.length > MAX_CHANGES) return null;
    this.#feed.refresh(height);
    return rows.map((row) => [row.height, row.value]).reverse();
  }
}
