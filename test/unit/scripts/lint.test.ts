import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { checkImport } from '../../../scripts/lint/import-rules.ts'
import { findCycles } from '../../../scripts/lint/cycles.ts'
import { parseImports } from '../../../scripts/lint/imports.ts'
import { lintImports } from '../../../scripts/lint/main.ts'
import { findWordingDecisions } from '../../../scripts/lint/wording.ts'

describe('findWordingDecisions', () => {
  const messages =
    'export const format = (name) => `missing: ${name} is not restored`\nexport const MISSING = /^missing: /'
  const lint = (code: string) => findWordingDecisions(new Map(Object.entries({ 'a.ts': messages, 'b.ts': code })))

  it.each([
    "warning.startsWith('missing: ')",
    "error?.message.includes('is not restored')",
    "check.name === 'is not restored'",
    "note.replace(/(it )?is not restored/, '')",
    'MISSING.test(loadWarning)',
    "result.warnings.includes('missing: ')",
  ])('reports %s', (code) => {
    expect(lint(code)).toEqual([expect.stringMatching(/^b.ts: \w+ is compared with "/)])
  })

  it.each([
    "stderr.includes('is not restored')",
    "error.message.includes('permission denied')",
    "check.id === 'missing'",
    "name === 'postgres'",
    "message.split('\\n')",
  ])('accepts %s', (code) => {
    expect(lint(code)).toEqual([])
  })
})

describe('parseImports', () => {
  it('marks only import type and export type as type-only, because Node keeps all other imports', () => {
    const source = [
      "import type { A } from './a.ts'",
      "import { type B } from './b.ts'",
      "import { c } from './c.ts'",
      "export type { D } from './d.ts'",
      "export { e } from './e.ts'",
      "export * from './f.ts'",
      "import './g.ts'",
      "export const h = () => import('./h.ts')",
      "export type I = import('./i.ts').I",
    ].join('\n')
    const found = parseImports(source).map(
      ({ specifier, typeOnly, line }) => `${line} ${specifier} ${typeOnly ? 'type' : 'value'}`,
    )
    expect(found).toEqual([
      '1 ./a.ts type',
      '2 ./b.ts value',
      '3 ./c.ts value',
      '4 ./d.ts type',
      '5 ./e.ts value',
      '6 ./f.ts value',
      '7 ./g.ts value',
      '8 ./h.ts value',
    ])
  })
})

describe('import rules', () => {
  const check = (file: string, specifier: string, typeOnly = false) =>
    checkImport(file, { specifier, typeOnly, line: 1 })

  it.each([
    ['workflows/backup.ts', '../activities/backup.ts'],
    ['workflows/backup.ts', '../src/drivers/driver.ts'],
    ['workflows/lib/saga.ts', 'node:fs'],
    ['src/restore/wal/unlogged-rows.ts', '../../postgres/connection/client.ts'],
    ['workflows/backup.ts', '@temporalio/client'],
    ['src/core/format.ts', '../util/process/run.ts'],
    ['src/core/format.ts', 'node:crypto'],
    ['src/core/format.ts', 'crypto'],
    ['src/contract/inputs.ts', '@temporalio/client'],
    ['src/drivers/x/capture.ts', '@temporalio/activity'],
    ['src/drivers/x/capture.ts', '@temporalio/client'],
    ['src/repository/stores/s3/store.ts', '@temporalio/common'],
    ['src/cli/main.ts', '../../workers/worker.ts'],
    ['src/repository/stores/s3/store.ts', '../../../config/schema.ts'],
    ['src/drivers/temporal/backup.ts', '../../temporal/schedules.ts'],
    ['src/unlisted/file.ts', '../core/errors.ts'],
    ['activities/dump.ts', '../workflows/backup.ts'],
    ['workers/worker.ts', '../test/support/x.ts'],
    ['scripts/bench/main.ts', '../../test/support/x.ts'],
  ])('%s may not import %s', (file, specifier) => {
    expect(check(file, specifier)).toBeDefined()
  })

  it.each([
    ['workflows/backup.ts', './lib/saga.ts'],
    ['workflows/backup.ts', '../src/contract/inputs.ts'],
    ['workflows/backup.ts', '@temporalio/workflow'],
    ['src/core/records/schemas.ts', 'zod'],
    ['src/drivers/x/capture.ts', '../../util/process/run.ts'],
    ['src/drivers/x/capture.ts', 'node:fs'],
    ['src/temporal/client.ts', '@temporalio/client'],
    ['workers/worker.ts', '../workflows/index.ts'],
    ['scripts/bench/main.ts', '../../workers/worker.ts'],
    ['test/unit/x.test.ts', '../../workflows/backup.ts'],
  ])('%s may import %s', (file, specifier) => {
    expect(check(file, specifier)).toBeUndefined()
  })

  it('allow workflows to import only types from activities', () => {
    expect(check('workflows/backup.ts', '../activities/backup.ts', true)).toBeUndefined()
    expect(check('workflows/backup.ts', '../activities/backup.ts')).toContain('import type')
    expect(check('workflows/backup.ts', '../src/drivers/driver.ts', true)).toBeDefined()
  })
})

describe('import cycles', () => {
  it('are reported with their path', () => {
    const graph = new Map([
      ['a', ['b', 'd']],
      ['b', ['c']],
      ['c', ['a']],
      ['d', []],
    ])
    expect(findCycles(graph)).toEqual([['a', 'b', 'c', 'a']])
  })

  it('are not reported for a diamond dependency', () => {
    const graph = new Map([
      ['a', ['b', 'c']],
      ['b', ['d']],
      ['c', ['d']],
      ['d', []],
    ])
    expect(findCycles(graph)).toEqual([])
  })
})

describe('lintImports', () => {
  let root: string
  const write = (file: string, text: string) => {
    mkdirSync(dirname(join(root, file)), { recursive: true })
    writeFileSync(join(root, file), text)
  }
  beforeEach(() => {
    root = mkdtempSync(join(tmpdir(), 'holdfast-lint-'))
  })
  afterEach(() => rmSync(root, { recursive: true }))

  it('reports violations with file and line, and reports cycles', () => {
    write('workflows/w.ts', "import type { A } from '../activities/a.ts'\nimport { b } from '../src/drivers/b.ts'\n")
    write('src/drivers/b.ts', "import { c } from './c.ts'\nexport const b = c\n")
    write('src/drivers/c.ts', "import { b } from './b.ts'\nexport const c = b\n")
    expect(lintImports(root)).toEqual([
      'workflows/w.ts:2: workflows may not import src/drivers/b.ts: only workflows, src/contract, src/core',
      'src/drivers/b.ts: import cycle: src/drivers/b.ts → src/drivers/c.ts → src/drivers/b.ts',
    ])
  })

  it('reports a cycle that consists only of type imports', () => {
    write('src/drivers/b.ts', "import type { C } from './c.ts'\nexport type B = C\n")
    write('src/drivers/c.ts', "import type { B } from './b.ts'\nexport type C = B\n")
    expect(lintImports(root)).toEqual([
      'src/drivers/b.ts: import cycle: src/drivers/b.ts → src/drivers/c.ts → src/drivers/b.ts',
    ])
  })
})
