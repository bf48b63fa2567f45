/** Checks that messages and documents name only commands and options that exist. */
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

/** The end of a command: of its line, string or code span, a pipe, the next sentence or command, or `--`. */
const COMMAND_END = /[\n`;|&]|[.,)] |\bholdfast | -- /

function findUnknownOptions(text: string): string[] {
  return [...text.matchAll(MENTION)].flatMap(({ 0: mention, 1: name, 2: subcommand, index }) => {
    const command = program.commands.find((candidate) => candidate.name() === name)
    const leaf = command?.commands.find((candidate) => candidate.name() === subcommand) ?? command
    if (!leaf || leaf.commands.length > 0) return []

    const known = [program, command, leaf].flatMap((level) => level?.options.map(({ long }) => long))
    const [rest = ''] = text.slice(index + mention.length).split(COMMAND_END, 1)
    const options = rest.match(/(?<= )--[a-z][a-z-]*/g) ?? []
    return options
      .filter((option) => option !== '--help' && !known.includes(option))
      .map((option) => `${mention} ${option}`)
  })
}

it('recognizes an option that belongs to another command', () => {
  expect(findUnknownOptions('holdfast backup orders --json --in-place; holdfast restore orders --in-place')).toEqual([
    'holdfast backup orders --in-place',
  ])
})

it('recognizes unknown commands and subcommands', () => {
  const unknown = ['holdfast bakcup orders', 'holdfast run aprove', 'holdfast --config x.yaml wal psuh']
  expect(findUnknownCommands([...unknown, 'holdfast run approve x', 'holdfast backup orders'].join('\n'))).toEqual(
    unknown,
  )
})

it('finds no unknown command or option in the production code or the documentation', () => {
  const files = globSync(FILES, { cwd: ROOT, exclude: [...GENERATED_FILES, 'docs/node_modules'] })
  expect(files.length).toBeGreaterThan(100)
  const unknown = files.flatMap((file) => {
    const text = readFileSync(join(ROOT, file), 'utf8')
    return [...findUnknownCommands(text), ...findUnknownOptions(text)].map((mention) => `${file}: ${mention}`)
  })
  expect(unknown).toEqual([])
})
