// Opens the console and waits for the expected text. Then takes screenshots in wide and narrow viewports, in light and
// dark mode, and checks each with axe-core. Prints accessibility violations and page errors, and fails if there are any.
import { chromium } from "playwright-core";
import axe from "axe-core";

const [executablePath, url, picture, expected, button] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-quic", "--disable-background-networking"] });
const failures = [];
try {
  // The browser does not trust the cluster's CA. A handshake with an unsupported key type still fails.
  const page = await (await browser.newContext({ bypassCSP: true, ignoreHTTPSErrors: true })).newPage();
  page.on("pageerror", (error) => failures.push(String(error)));
  await page.goto(url);
  if (button) await page.getByRole("button", { name: button }).click();
  // The page refreshes automatically.
  await page.getByText(expected).first().waitFor({ timeout: 60000 });
  for (const colorScheme of ["light", "dark"]) {
    for (const [width, name] of [[1200, "wide"], [420, "narrow"]]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 900 });
      await page.screenshot({ path: `${picture}-${name}-${colorScheme}.png`, fullPage: true });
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
