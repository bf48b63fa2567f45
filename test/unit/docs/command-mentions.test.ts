/** Checks that messages and documents name only commands that exist. */
import { globSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { createProgram } from '../../../src/cli/program.ts'

const ROOT = join(import.meta.dirname, '../../..')
const FILES = [
  '{src,workflows,activities,workers,docs,examples,deploy}/**/*.{ts,md,yaml}',
  '{README,CONTRIBUTING,SECURITY}.md',
  'docker-compose.yml',
]
/** Generated from code that this test covers. */
const GENERATED_FILES = ['docs/{cli,config,errors}.md']
/** Matches `holdfast`, an optional `--config FILE`, and up to two words. The product is spelled `Holdfast` in prose. */
const MENTION = /(?:(?<![\w./-])|(?<=scripts\/))holdfast(?: --config \S+)? ([a-z][a-z-]*)(?: ([a-z][a-z-]*))?/g
/** Names of database sessions, and SQL or Redis statements about a schema or user named `holdfast`. */
const NOT_COMMANDS = ['watchdog', 'check', 'on', 'to']

const { command: program } = createProgram({
  serve: async () => {},
  up: async () => {},
  openServices: () => ({}) as never,
})

function findUnknownCommands(text: string): string[] {
  return [...text.matchAll(MENTION)].flatMap(([mention, name = '', subcommand]) => {
    const command = program.commands.find((candidate) => candidate.name() === name)
    const subcommands = command?.commands.map((candidate) => candidate.name()) ?? []
    const exists = command && (subcommand === undefined || subcommands.length === 0 || subcommands.includes(subcommand))
    return exists || NOT_COMMANDS.includes(name) ? [] : [mention]
  })
}

it('recognizes unknown commands and subcommands', () => {
  const unknown = ['holdfast bakcup orders', 'holdfast run aprove', 'holdfast --config x.yaml wal psuh']
  expect(findUnknownCommands([...unknown, 'holdfast run approve x', 'holdfast backup orders'].join('\n'))).toEqual(
    unknown,
  )
})

it('finds no unknown command in the production code or the documentation', () => {
  const files = globSync(FILES, { cwd: ROOT, exclude: [...GENERATED_FILES, 'docs/node_modules'] })
  expect(files.length).toBeGreaterThan(100)
  const unknown = files.flatMap((file) =>
    findUnknownCommands(readFileSync(join(ROOT, file), 'utf8')).map((text) => `${file}: ${text}`),
  )
  expect(unknown).toEqual([])
})
