/**
 * Finds the forms of the web UI that a browser test has not submitted. Import this module before any module of src/web:
 * it adds the call stack to each `<form>` tag, which tells apart two uses of the same helper.
 */
import { globSync, readFileSync } from 'node:fs'
import { registerHooks } from 'node:module'
import { join } from 'node:path'
import type { Locator, Page } from 'playwright-core'

const ROOT = join(import.meta.dirname, '../..')
/**
 * A form tag, or a call of a function whose name ends in `Form` or `Dialog`. `formDialog` only wraps a finished form.
 */
const RENDERS_FORM = /<form\b|(?<!function )\b(?!formDialog)\w+(Form|Dialog)\(/

registerHooks({
  load(url, context, nextLoad) {
    const loaded = nextLoad(url, context)
    if (!/\/src\/web\/.*\.ts$/.test(url) || url.includes('node_modules')) return loaded
    return {
      ...loaded,
      source: String(loaded.source).replace(/<form\b/g, '<form data-origin="${globalThis.readFormOrigin()}"'),
    }
  },
})
Error.stackTraceLimit = 50
Object.assign(globalThis, { readFormOrigin: () => new Error().stack?.match(/src\/web\/[\w/-]+\.ts:\d+/g)?.join(' ') })

/** Returns each line of the server that renders a form, as `file:line`. */
const listFormLines = (): string[] =>
  globSync('src/web/**/*.ts', { cwd: ROOT }).flatMap((file) =>
    readFileSync(join(ROOT, file), 'utf8')
      .split('\n')
      .flatMap((line, at) => (RENDERS_FORM.test(line) && !/^\s*(\/?\*|\/\/)/.test(line) ? `${file}:${at + 1}` : [])),
  )

const seen = new Set<string>()
const submitted = new Set<string>()

/** Returns the labels of the buttons, and the radio buttons as `name=value`. */
const describeControls = (controls: Locator): Promise<string[]> =>
  controls.evaluateAll((all) =>
    all.map((control) => (control.type === 'radio' ? `${control.name}=${control.value}` : control.textContent)),
  )

/**
 * Clicks a submit button, and waits for the response. The form counts as tested only if the server accepts it.
 *
 * @throws If the server refuses the form.
 */
export async function submitForm(tab: Page, label: string, within: Page | Locator = tab): Promise<void> {
  const button = within.locator('form').getByRole('button', { name: label, exact: true }).first()
  await button.waitFor()
  const form = button.locator('xpath=ancestor::form')
  for (const control of await describeControls(tab.locator('form button, form [type=radio]'))) seen.add(control)
  const used = [
    label,
    ...(await describeControls(form.locator('[type=radio]:checked'))),
    ...`${await form.getAttribute('data-origin')}`.split(' '),
  ]

  const [response] = await Promise.all([
    tab.waitForResponse((response) => response.request().isNavigationRequest()),
    button.click(),
  ])
  if (response.status() >= 400)
    throw new Error(`"${label}" was refused with ${response.status()}: ${await tab.locator('main').textContent()}`)
  for (const item of used) submitted.add(item)
  await tab.waitForLoadState()
}

/**
 * Returns the untested lines of code that render a form, and the untested buttons and choices of the pages that the
 * test has used.
 */
export const listUntestedForms = (...requiredButtons: string[]): string[] =>
  [...listFormLines(), ...seen, ...requiredButtons].filter((item) => !submitted.has(item))
