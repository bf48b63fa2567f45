/**
 * Tests that the commands, options, configuration keys, error codes and tests that the plans in examples/ refer to
 * exist.
 */
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { describe, expect, it } from 'vitest'
import { createProgram } from '../../../src/cli/program.ts'
import { loadConfig } from '../../../src/config/load.ts'
import type { Config } from '../../../src/config/schema.ts'
import { ERRORS } from '../../../src/core/errors.ts'

const ROOT = new URL('../../../', import.meta.url)
const at = (path: string) => new URL(path, ROOT)
const read = (path: string) => readFileSync(at(path), 'utf8')
const pages = readdirSync(at('examples'))
  .filter((name) => name !== 'README.md')
  .map((name) => `${name}/README.md`)
const { command: program } = createProgram({
  serve: async () => {},
  up: async () => {},
  openServices: () => ({}) as never,
})

/** Matches one test reference in the third column. References are separated by "; ". */
const TEST = /(?:; )?`(test\/[^`]+)` "([^"]+)"/g
const COLUMNS = ['the plan', 'here', 'shown by', 'instead, and why']
interface Row {
  line: number
  cells: string[]
}

/** Returns the body rows of all tables on a page. All tables have the same header. */
function rowsOf(page: string): Row[] {
  const lines = read(`examples/${page}`).split('\n')
  return lines.flatMap((text, index) => {
    if (!text.startsWith('|') || /^[|\s-]+$/.test(text)) return []
    const cells = text
      .slice(1, -1)
      .split(/(?<!\\)\|/)
      .map((cell) => cell.trim())
    return cells[0] === COLUMNS[0] ? [] : [{ line: index + 1, cells }]
  })
}
/** Returns the code spans. Lines are parsed separately, so that an unclosed backtick affects only its own line. */
const spansOf = (text: string): string[] =>
  text
    .split('\n')
    .flatMap((line) => [...line.matchAll(/`([^`]+)`/g)].map(([, span]) => (span ?? '').replaceAll('\\|', '|')))

/** Matches only a complete quoted title, because a fragment could match unrelated tests. */
const titled = (source: string, name: string): boolean =>
  ["'", '`', '"'].some((quote) => source.includes(`${quote}${name}${quote}`))

/** Returns the reason why the CLI would reject the command line, or undefined if it is valid. */
function findCommandError(line: string): string | undefined {
  const [, verb = '', ...words] = line.split(/\s+/)
  const group = program.commands.find((one) => one.name() === verb)
  const command = group?.commands.length ? group.commands.find((one) => one.name() === words[0]) : group
  if (!command) return `no command ${verb}`
  const options = [...command.options, ...program.options]
  for (const [index, word] of words.entries()) {
    if (!/^--?[a-z]/.test(word)) continue
    const option = options.find(({ long, short }) => word === long || word === short)
    if (!option) return `no option ${word} of ${verb}`
    const value = words[index + 1]
    if (option.argChoices && value && !/[<…]/.test(value) && !option.argChoices.includes(value))
      return `${word} takes no ${value}`
  }
  return undefined
}

/** Accepts a key (`sources.orders.freshness`) or a key with its value (`sources.orders.freshness: 25h`). */
function hasKey(config: Config, span: string): boolean {
  const [path = '', ...value] = span.split(': ')
  const found = path
    .split('.')
    .reduce<unknown>((here, key) => (here as Record<string, unknown> | undefined)?.[key], config)
  return found !== undefined && (value.length === 0 || String(found) === value.join(': '))
}

const TOP =
  /^(temporal|repositories|encryption|signing|sources|archives|sets|applications|projections|failoverGroups|notifications)\.[\w.-]+(: .*)?$/

describe.each(pages)('examples/%s', (page) => {
  const rows = rowsOf(page)
  const text = read(`examples/${page}`)
  const place = ({ line, cells }: Row) => `line ${line}: ${cells[0]}`

  it('cites a test in every row, or marks the row as unsupported', () => {
    expect(rows.length).toBeGreaterThan(20)
    for (const row of rows) {
      expect.soft(row.cells, place(row)).toHaveLength(COLUMNS.length)
      const [, , shown = '', instead = ''] = row.cells
      expect.soft(shown !== '' || /\bnot here: /.test(instead), place(row)).toBe(true)
    }
  })

  it('cites only existing tests', () => {
    for (const row of rows) {
      const shown = row.cells[2] ?? ''
      expect.soft(shown.replaceAll(TEST, ''), place(row)).toBe('')
      for (const [, path = '', name = ''] of shown.matchAll(TEST))
        expect.soft(existsSync(at(path)) && titled(read(path), name), `${place(row)}: ${path} "${name}"`).toBe(true)
    }
  })

  it('uses only valid commands and options', () => {
    const lines = spansOf(text).filter((span) => span.startsWith('holdfast '))
    expect(lines.length).toBeGreaterThan(5)
    for (const line of lines) expect.soft(findCommandError(line), line).toBeUndefined()
  })

  it('uses only configuration keys from its example', async () => {
    const folder = `examples/${page.replace('/README.md', '')}/`
    const examples = await Promise.all(
      readdirSync(at(folder))
        .filter((file) => file.endsWith('.yaml'))
        .map((file) => loadConfig(at(folder + file).pathname)),
    )
    const keys = spansOf(text).filter((span) => TOP.test(span))
    expect(keys.length).toBeGreaterThan(5)
    for (const key of keys)
      expect
        .soft(
          examples.some((config) => hasKey(config, key)),
          key,
        )
        .toBe(true)
  })

  it('uses only registered error codes, and links only to existing files', () => {
    for (const { cells } of rows)
      for (const code of spansOf(cells.slice(1).join(' ')).filter((span) => /^[A-Z]+(_[A-Z]+)+$/.test(span)))
        expect.soft(Object.keys(ERRORS), code).toContain(code)
    for (const [, link = ''] of text.matchAll(/\]\(([^)#]+)[^)]*\)/g))
      expect(existsSync(new URL(link, at(`examples/${page}`))), link).toBe(true)
  })
})

describe('examples/README.md', () => {
  const text = read('examples/README.md')
  it('links to every page, and uses only valid commands', () => {
    for (const page of pages) expect(text).toContain(`](${page})`)
    for (const line of spansOf(text).filter((span) => span.startsWith('holdfast ')))
      expect(findCommandError(line), line).toBeUndefined()
  })
})
