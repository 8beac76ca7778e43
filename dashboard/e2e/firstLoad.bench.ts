import { expect, test } from "./fixtures/node";

const LARGEST_PAINT_MAX_MS = 1_500;
/** Number of page loads. The fastest counts, since other programs can only slow a load down. */
const LOADS = 3;

test.describe.configure({ retries: 0 });

/** Runs in the page: when its largest element was painted, and the start of its markup. */
function largestPaint(): Promise<{ ms: number; element: string }> {
  return new Promise((done) => {
    new PerformanceObserver((list) => {
      const last = list.getEntries().at(-1) as LargestContentfulPaint;
      done({ ms: last.startTime, element: last.element?.outerHTML.slice(0, 200) ?? "" });
    }).observe({ type: "largest-contentful-paint", buffered: true });
  });
}

test("the largest paint of the overview is early", async ({ page, node }) => {
  const times: number[] = [];
  for (let i = 0; i < LOADS; i++) {
    await page.goto(node.url);
    await expect(page.getByTestId("conversion-signup")).not.toHaveText("–");
    const { ms, element } = await page.evaluate(largestPaint);
    console.log(`largest paint after ${Math.round(ms)} ms: ${element}`);
    times.push(ms);
  }
  expect(Math.min(...times)).toBeLessThan(LARGEST_PAINT_MAX_MS);
});
