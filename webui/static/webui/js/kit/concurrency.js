/** Send many requests without taking all of the browser's connections. */

// A browser opens six connections to an HTTP/1.1 server, and the page's polls need some too.
const MAX_CONCURRENT_CALLS = 4;

/**
 * Like `Promise.all(items.map(call))`, with a few calls at a time. After an error, no further call starts.
 * @template Item, Result
 * @param {Item[]} items @param {(item: Item) => Promise<Result>} call
 * @returns {Promise<Result[]>}
 */
export async function mapLimited(items, call) {
  const results = new Array(items.length);
  let nextIndex = 0;

  async function work() {
    try {
      while (nextIndex < items.length) {
        const index = nextIndex++;
        results[index] = await call(items[index]);
      }
    } catch (error) {
      nextIndex = items.length;
      throw error;
    }
  }

  await Promise.all(Array.from({ length: MAX_CONCURRENT_CALLS }, work));
  return results;
}
