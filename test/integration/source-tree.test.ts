/** Tests conventions that apply to the whole source tree. */
import { execFileSync } from 'node:child_process'
import { existsSync, readFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { LOCK_FILES, type PackageLock, findMissingPackages } from '../../scripts/complete-lock.ts'
import { renderErrorsReference } from '../../scripts/errors-reference.ts'
import { parseImports } from '../../scripts/lint/imports.ts'
import { ERRORS, type ErrorEntry, EXIT } from '../../src/core/errors.ts'

const ROOT = join(import.meta.dirname, '../..')
const read = (file: string) => readFileSync(join(ROOT, file), 'utf8')
const sources = () =>
  execFileSync('git', ['ls-files', '--cached', '--others', '--exclude-standard', '--deduplicate'], {
    cwd: ROOT,
    encoding: 'utf8',
  })
    .split('\n')
    .filter((file) => /\.(ts|mjs)$/.test(file))

describe('docs/errors.md', () => {
  it('documents exactly the codes of the registry', () => {
    const documented = [...read('docs/errors.md').matchAll(/^\| `([A-Z_0-9]+)` \|/gm)].map(([, code]) => code)
    expect(documented.sort()).toEqual(Object.keys(ERRORS).sort())
  })

  it('matches the output of node scripts/errors-reference.ts', () => {
    expect(read('docs/errors.md')).toBe(renderErrorsReference())
  })
})

it('SECURITY.md links only to tests that exist', () => {
  const links = [...read('SECURITY.md').matchAll(/\((test\/\S+) "([^"]+)"\)/g)]
  expect(links.length).toBeGreaterThan(0)
  expect(links.filter(([, file = '', title = '']) => !read(file).includes(title)).map(([link]) => link)).toEqual([])
})

describe('the error registry', () => {
  it('has a next step and a documented non-zero exit code for every error code', () => {
    const unfit = Object.entries<ErrorEntry>(ERRORS).filter(
      ([, entry]) =>
        entry.next === '' || entry.exitCode === EXIT.ok || !Object.values<number>(EXIT).includes(entry.exitCode),
    )
    expect(unfit).toEqual([])
  })
})

describe('the source tree', () => {
  it('has no source file of more than 580 lines', () => {
    const long = sources().filter((file) => read(file).split('\n').length - 1 > 580)
    expect(long).toEqual([])
  })

  it.each(LOCK_FILES)('has a %s that npm ci accepts on every platform: node scripts/complete-lock.ts', (file) => {
    expect(Object.keys(findMissingPackages(JSON.parse(read(file)) as PackageLock))).toEqual([])
  })

  it('has unit and integration tests only in folders that mirror a folder of the project', () => {
    const folders = sources().flatMap((file) => /^test\/(?:unit|integration)\/(.+)/.exec(dirname(file))?.[1] ?? [])
    expect(folders).toContain('core')
    expect(folders.filter((folder) => !['', 'src'].some((parent) => existsSync(join(ROOT, parent, folder))))).toEqual(
      [],
    )
  })

  it('lists every library that production code loads in dependencies', () => {
    const { dependencies } = JSON.parse(read('package.json')) as { dependencies: object }
    const loaded = sources()
      .filter((file) => /^(src|workflows|activities|workers)\//.test(file))
      .flatMap((file) => parseImports(read(file)))
      .filter(({ specifier, typeOnly }) => !typeOnly && !/^(\.|node:)/.test(specifier))
      .map(({ specifier }) => specifier.split('/', specifier.startsWith('@') ? 2 : 1).join('/'))
    expect(loaded).toContain('zod')
    expect([...new Set(loaded)].filter((name) => !(name in dependencies))).toEqual([])
  })

  it.each(LOCK_FILES)('has no registry URLs in %s', (file) => {
    expect(read(file)).not.toContain('"resolved"')
  })

  it('has the same version of Node in the package and in the image', () => {
    const { optionalDependencies } = JSON.parse(read('package.json')) as {
      optionalDependencies: Record<string, string>
    }
    const inImage = [...read('Dockerfile').matchAll(/^FROM \S+\/node:([\d.]+)/gm)].map(([, version]) => version)
    expect(new Set(Object.values(optionalDependencies))).toEqual(new Set(inImage))
    expect(new Set(inImage).size).toBe(1)
  })

  it('starts npm scripts with exec, so that they receive signals', () => {
    const { scripts } = JSON.parse(read('package.json')) as { scripts: Record<string, string> }
    const started = Object.values(scripts).filter((script) => script.includes('bootstrap.mjs'))
    expect(started.length).toBeGreaterThan(3)
    // Without exec, the intermediate shell receives the signal and does not forward it.
    for (const script of started) expect(script).toMatch(/^exec node scripts\/bootstrap\.mjs /)
  })
})
