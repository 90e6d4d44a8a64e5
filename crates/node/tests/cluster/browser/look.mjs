// Opens a page of the console, performs the given steps, and waits for the expected text. Then takes screenshots in wide and
// narrow viewports, in light and dark mode, and checks each with axe-core. Fails if there are accessibility violations, page
// errors or dialogs, or if the page is wider than the window.
//
// A step is `LABEL=TEXT` to type into a field, one of the `ACTIONS` with an optional `:ARGUMENT`, or else the name of a button
// or link to click.
import { chromium } from "playwright-core";
import axe from "axe-core";

const ACTIONS = {
  offline: (page) => page.context().setOffline(true),
  focus: (page, selector) => page.locator(selector).press("ArrowDown"),
  select: (page, selector) => page.locator(selector).selectText(),
  // Waits until a refresh replaces an element.
  replaced: async (page, selector) => page.waitForFunction((element) => !element.isConnected, await page.$(selector)),
  // Raises the limit of a list, so that the script takes a full page for one that ran out of time.
  unfinished: (page) =>
    page.route(/prefix=/, async (route) => {
      const response = await route.fetch();
      await route.fulfill({ response, body: (await response.text()).replace('data-limit="100"', 'data-limit="999"') });
    }),
  // Leaves the script's requests without a response.
  stall: (page) => page.route(/from=/, () => {}),
  count: (page, count) => page.waitForFunction((count) => document.querySelectorAll(".names li").length === count, +count),
};

const [executablePath, url, picture, expected, ...steps] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-quic", "--disable-background-networking"] });
const failures = [];
try {
  // The browser does not trust the cluster's CA. A handshake with an unsupported key type still fails.
  // Without the Content Security Policy, a stored script that is not escaped opens a dialog.
  const context = await browser.newContext({ bypassCSP: true, ignoreHTTPSErrors: true });
  const page = await context.newPage();
  page.on("pageerror", (error) => failures.push(String(error)));
  page.on("dialog", (dialog) => {
    failures.push(`a script has opened a dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  await page.goto(url);
  for (const step of steps) {
    const [, label, text] = step.match(/^([\w ]+)=(.*)$/) ?? [];
    const named = { name: step, exact: true };
    // The link to a Redis database also says whether it has keys, if the node finds out in time.
    const link = page.getByRole("link", named).or(page.getByRole("link", { ...named, name: `${step} has keys` }));
    const [action, argument] = step.split(":");
    if (Object.hasOwn(ACTIONS, action)) await ACTIONS[action](page, argument);
    else if (label) await page.getByRole("textbox", { name: label }).fill(text);
    else await page.getByRole("button", named).or(link).last().click();
  }
  // Most pages refresh automatically.
  await page.getByText(expected).first().waitFor({ timeout: 60000 });
  for (const colorScheme of ["light", "dark"]) {
    for (const [width, name] of [[1200, "wide"], [420, "narrow"]]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 900 });
      await page.screenshot({ path: `${picture}-${name}-${colorScheme}.png`, fullPage: true });
      const pageWidth = await page.evaluate(() => document.documentElement.scrollWidth);
      if (pageWidth > width) failures.push(`${name}: the page is ${pageWidth} pixels wide`);
      await page.evaluate(axe.source);
      const found = await page.evaluate(() => axe.run());
      const elements = (violation) => violation.nodes.map((node) => node.html).join(" ");
      failures.push(...found.violations.map((violation) => `${name}, ${colorScheme}: ${violation.help}: ${elements(violation)}`));
    }
  }
} finally {
  await browser.close();
}
if (failures.length > 0) {
  console.error(failures.join("\n"));
  process.exit(1);
}
