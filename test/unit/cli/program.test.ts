import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Command } from 'commander'
import { describe, expect, it } from 'vitest'
import { renderCliReference } from '../../../scripts/cli-reference.ts'
import { EXIT_MEANINGS } from '../../../src/cli/global-options-and-errors.ts'
import { createProgram } from '../../../src/cli/program.ts'
import { WORKFLOWS } from '../../../src/contract/inputs.ts'
import { UPDATES } from '../../../src/contract/updates-and-signals.ts'
import { EXIT } from '../../../src/core/errors.ts'
import { holdfast } from '../../support/cli-streams.ts'

const { command: program } = createProgram({
  serve: async () => {},
  up: async () => {},
  openServices: () => ({}) as never,
})
const NOWHERE = ['--config', '/nowhere/holdfast.yaml']

const listCommands = (command: Command): Command[] =>
  command.commands.flatMap((inner) => [inner, ...listCommands(inner)])
const commands = listCommands(program)

describe('--help', () => {
  it('documents every exit code at the top level', async () => {
    const { code, stdout } = await holdfast('--help')
    expect(code).toBe(EXIT.ok)
    for (const [key, meaning] of Object.entries(EXIT_MEANINGS))
      expect(stdout).toContain(`${EXIT[key as keyof typeof EXIT]}  ${meaning}`)
  })

  it.each(program.commands.map((command) => command.name()))('of %s does not repeat the exit codes', async (name) => {
    const { code, stdout } = await holdfast(name, '--help')
    expect(code).toBe(EXIT.ok)
    expect(stdout).toContain(`Usage: holdfast ${name}`)
    expect(stdout).not.toContain('Exit codes')
  })

  it('is suggested for the subcommand that was misused', async () => {
    expect((await holdfast('run', 'approve', 'x')).stderr).toContain('next: holdfast run approve --help')
    expect((await holdfast('run', 'aprove')).stderr).toContain('next: holdfast run --help')
  })

  it('has a description of every command and option', () => {
    for (const command of commands) {
      expect(command.description(), command.name()).not.toBe('')
      for (const option of command.options) expect(option.description, `${command.name()} ${option.flags}`).not.toBe('')
    }
  })

  it('keeps every description within 80 characters', () => {
    const texts = commands.flatMap((command) => [
      command.description(),
      ...command.options.map(({ description }) => description),
    ])
    expect(texts.filter((text) => text.length > 80)).toEqual([])
  })

  it('matches docs/cli.md (regenerate with node scripts/cli-reference.ts)', () => {
    expect(readFileSync(new URL('../../../docs/cli.md', import.meta.url), 'utf8')).toBe(renderCliReference())
  })

  it('has a command for every workflow update', () => {
    const verbs = commands.map((command) =>
      command.name().replace(/-(.)/g, (_, letter: string) => letter.toUpperCase()),
    )
    for (const update of Object.keys(UPDATES)) expect(verbs).toContain(update === 'abort' ? 'cancel' : update)
  })
})

it('refuses --unverified together with a recovery point, and names the command to run', async () => {
  const { stderr } = await holdfast('--json', ...NOWHERE, 'verify', 'orders', 'x', '--unverified')
  expect(JSON.parse(stderr).error).toMatchObject({
    message: expect.stringContaining('--unverified cannot be combined with a recovery point'),
    next: 'holdfast verify orders --unverified',
  })
})

describe('invalid arguments', () => {
  it.each([
    [['bakcup'], /unknown command/],
    [[], /a command is missing/],
    [['backup'], /missing required argument 'source'/],
    [['backup', 'orders', '--all'], /cannot be combined with a source/],
    [['backup', 'orders', '--bogus'], /unknown option/],
    [['point', 'list', '--kind', 'weekly'], /one of manual, /],
    [['point', 'hold', 'orders', 'x'], /--reason/],
    [['failover', 'orders'], /--reason/],
    [['run', 'attest-fenced', 'run', '--reason', 'gone'], /--second/],
    [['run', 'cancel', 'drill/monthly/1', '--next'], /--next needs drill\/NAME/],
    [['accept', 'shrink', 'orders', '--point', 'x'], /shrink needs --reason/],
    [['accept', 'shrink', 'orders', '--reason', 'x'], /shrink needs --point/],
    [['accept', 'missing-records', 'hot', '--reason', 'x'], /missing-records needs --confirm/],
    [['accept', 'drop', 'orders', '--repository', 'hot'], /--repository does not apply to drop/],
    [['backup', 'orders', '--set', 'all'], /--set cannot be combined with a source/],
    [['backup', '--set', 'all', '--kind', 'full'], /--kind does not apply to a set/],
    [['point', 'list', '--stats'], /--stats needs a source/],
    [['instance', 'list', '--kept-databases'], /--kept-databases needs a source/],
    [['service', 'install', 'worker', '--port', '80'], /--port does not apply to worker/],
    [['service', 'install', '--roles', 'data'], /--roles does not apply to up/],
    [['take-over', '--here', '--back'], /--back does not apply to --here/],
  ])('%j are refused with exit code 2', async (args, message) => {
    const plain = await holdfast(...args)
    expect(plain).toMatchObject({ code: EXIT.usage, stdout: '' })
    expect(plain.stderr).toMatch(message)
    expect(plain.stderr).toMatch(/^next: holdfast.* --help$/m)
    const { code, stdout, stderr } = await holdfast('--json', ...args)
    expect([code, stdout]).toEqual([EXIT.usage, ''])
    expect(JSON.parse(stderr).error).toMatchObject({ code: 'INPUT_INVALID', exitCode: EXIT.usage, object: null })
  })

  it.each([
    [['backup', 'orders', '--kind', 'nope'], 'backup'],
    [['verify', 'orders', '--depth', 'deep'], 'verifyRestore'],
    [['restore', 'orders', '--target', 'end-of-log', '--target', 'xid=7'], 'pointInTimeRecovery'],
    [['restore', 'orders', '--in-place', '--target', 'end-of-log', '--target', 'sequence=7'], 'restore'],
  ] as const)('%j are refused before connecting to a server, with a valid example', async (args, type) => {
    const { code, stderr } = await holdfast('--json', ...NOWHERE, ...args)
    expect(code).toBe(EXIT.usage)
    expect(JSON.parse(stderr).error).toMatchObject({ code: 'INPUT_INVALID', object: type })
    expect(JSON.parse(stderr).error.next).toContain(JSON.stringify(WORKFLOWS[type].example))
  })

  it.each([
    [['restore', 'orders', '--time']],
    [['restore', 'orders', 'ID', '--time']],
    [['restore', 'orders', '--as-of']],
    [['recover', 'kit.age', '--time']],
    [['failover', 'orders', '--reason', 'x', '--failed-at']],
    [['drill', 'postpone', 'weekly', '--until']],
  ])('%j ask for the zone of a time before connecting to a server', async (args) => {
    const { code, stderr } = await holdfast(...NOWHERE, ...args, '2026-01-15 12:00')
    expect(code).toBe(EXIT.usage)
    expect(stderr).toContain('In which time zone is 2026-01-15 12:00?')
  })

  it.each([
    [['restore', '--offline']],
    [['restore', 'orders', '--offline', '--repository', 'folder:/b', '--identity', 'i', '--into', '/r']],
  ])('%j list all required options and show a complete example', async (args) => {
    const { code, stderr } = await holdfast(...args)
    expect(code).toBe(EXIT.usage)
    expect(stderr).toContain('needs a source, --repository, --identity, --public-key and --into')
    expect(stderr).toMatch(
      /next: holdfast restore --offline --repository folder:\S+ --identity \S+ --public-key \S+ --into \S+ orders$/m,
    )
  })

  it.each([
    [['--offline', '--part', 'x'], '--part cannot be combined with --offline, which restores the whole recovery point'],
    [['--repository', 'folder:/b'], '--repository needs --offline'],
    [['--target', 'noon'], '--target cannot be "noon"'],
    [['--target', 'lsn=0/1', '--in-place'], '--target lsn cannot be combined with --in-place'],
    [
      ['ID', '--target', 'end-of-log', '--target', 'timeline=2'],
      '--target timeline cannot be combined with a recovery point',
    ],
    [['--target', 'lsn=0/1', '--part', 'x'], '--target lsn cannot be combined with --part'],
    [['--target', 'xid=7', '--into', 'x'], '--target xid cannot be combined with --into'],
    [
      ['ID', '--target', 'end-of-log', '--table', 'a'],
      'a target cannot be combined with both a recovery point and --table',
    ],
    [
      ['ID', '--target', 'end-of-log', '--offline'],
      'a target cannot be combined with both a recovery point and --offline',
    ],
    [
      ['--offline', '--target', 'sequence=0'],
      '--target sequence cannot be combined with --offline, which restores the whole recovery point',
    ],
    [['--offline', '--reason', 'INC-42'], '--reason cannot be combined with --offline, which writes no audit record'],
    [['--format', 'plain'], '--format needs --offline'],
    [['--identity', 'i'], '--identity needs --offline'],
    [['--public-key', 'a=YQ=='], '--public-key needs --offline'],
    [['--engine-setting', 'a=b'], '--engine-setting needs --offline'],
    [
      ['--offline', '--mode', 'upsert'],
      '--mode cannot be combined with --offline, which restores the whole recovery point',
    ],
    [['--server', 'staging'], '--server needs --into'],
    [['--confirm', 'abc'], '--confirm needs --in-place or --server'],
    [['--no-safety-backup'], '--no-safety-backup needs --in-place or --server'],
    [['--credentials', '${file:orders}'], '--credentials needs --in-place'],
    [['--offline', '--confirm', 'abc'], '--confirm needs --in-place or --server'],
    [['--offline', '--in-place', '--into', 'x'], '--into cannot be combined with --offline --in-place'],
  ])('restore with %j is refused instead of ignoring the option', async (args, message) => {
    const { code, stderr } = await holdfast('--json', ...NOWHERE, 'restore', 'orders', ...args)
    expect([code, JSON.parse(stderr).error.message]).toEqual([EXIT.usage, message])
  })

  it.each([
    [['--target', 'timeline=2'], 'specify exactly one of time'],
    [['--target', 'lsn=zz'], '16/B374D848'],
    [['--target', 'xid=zz'], 'like 7431'],
    [['--target', 'end-of-log', '--target', 'timeline=x'], 'a timeline must be a whole number from 1, like 2'],
    [['--target', 'end-of-log', '--target', 'timeline=0'], 'a timeline must be a whole number from 1, like 2'],
  ])('restore with %j shows the expected format', async (args, looksLike) => {
    const { stderr } = await holdfast('--json', ...NOWHERE, 'restore', 'orders', ...args)
    const { message } = JSON.parse(stderr).error
    expect(message).toContain(looksLike)
    expect(message).not.toMatch(/NaN|pattern/)
  })

  it('an empty run ID is refused before connecting to a server', async () => {
    const { code, stderr } = await holdfast('--json', ...NOWHERE, 'run', 'show', '')
    expect([code, JSON.parse(stderr).error.code]).toEqual([EXIT.usage, 'INPUT_INVALID'])
  })

  it('an invalid configuration suggests running doctor with the same file', async () => {
    const dir = mkdtempSync(join(tmpdir(), 'holdfast-arguments-'))
    const file = join(dir, 'other.yaml')
    try {
      writeFileSync(file, 'sauces: {}\n')
      const { stderr } = await holdfast('--json', '--config', file, 'point', 'list')
      expect(JSON.parse(stderr).error).toMatchObject({
        code: 'CONFIG_INVALID',
        next: `correct the named keys in ${file} and run holdfast doctor --config ${file}`,
      })
    } finally {
      rmSync(dir, { recursive: true })
    }
  })

  it('a missing configuration file is named, with a hint to use --config', async () => {
    const { code, stderr } = await holdfast('--json', ...NOWHERE, 'point', 'list')
    expect(code).toBe(EXIT.usage)
    expect(JSON.parse(stderr).error).toMatchObject({
      code: 'CONFIG_INVALID',
      object: '/nowhere/holdfast.yaml',
      next: expect.stringContaining('--config'),
    })
  })

  it('doctor lists the valid areas if --only is unknown', async () => {
    expect(await holdfast('doctor', '--only', 'moon')).toMatchObject({
      code: EXIT.usage,
      stderr: expect.stringContaining('repositories'),
    })
  })
})

describe('argument order', () => {
  it('global options may follow the command', async () => {
    const { stderr } = await holdfast('point', 'list', '--json', ...NOWHERE)
    expect(JSON.parse(stderr).error.object).toBe('/nowhere/holdfast.yaml')
  })

  it('a repeatable option does not consume the following argument', async () => {
    const offline = [
      'restore',
      '--offline',
      '--repository',
      'folder:/nowhere',
      '--identity',
      '/nowhere/id',
      '--into',
      '/nowhere/new',
    ]
    const { stderr } = await holdfast(...offline, '--public-key', 'a=YQ==', 'orders')
    expect(stderr).not.toContain('missing required argument')
  })
})
