/** Tests the confirmation of a restore in place from the command line, on a real folder. */
import { execFileSync } from 'node:child_process'
import { existsSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { openFiles } from '../../scripts/sources/files.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { holdfast, inTerminal } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

let stack: SourceStack
beforeAll(async () => {
  stack = await openSourceStack({ docs: openFiles })
  await stack.run('backup', { source: 'docs' })
})
afterAll(async () => stack?.close())

const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
const pathOf = (name: string) => join(String(stack.samples['docs']?.config['root']), name)
const runPrintedCommand = (output: string) => cli(...(/To confirm: holdfast (.+)/.exec(output)?.[1] ?? '').split(' '))

it('without a terminal, prints the preview and the command, and asks again before it removes a file that was not shown', async () => {
  const first = await cli(
    'restore',
    'docs',
    '--in-place',
    '--no-safety-backup',
    '--by',
    'ana',
    '--reason',
    'bad deploy',
  )
  expect(first).toMatchObject({
    code: 9,
    stdout: expect.stringMatching(/remove 0 .*NO SAFETY BACKUP.*Requested by: ana;.*bad deploy/s),
  })
  expect(first.stderr).not.toContain('CONFIRM')

  await writeFile(pathOf('new.txt'), 'written after the preview')
  const second = await runPrintedCommand(first.stdout)
  expect(second).toMatchObject({ code: 9, stdout: expect.stringMatching(/was not applied.*- new\.txt/s) })
  expect(existsSync(pathOf('new.txt'))).toBe(true)

  expect((await runPrintedCommand(second.stdout)).stdout).toMatch(/^restored \S+ in place/)
  expect(existsSync(pathOf('new.txt'))).toBe(false)
})

it.each([
  ['no', 9, true],
  ['yes', 0, false],
])('on a terminal, shows the preview and acts on the answer %s', async (answer, code, isKept) => {
  await writeFile(pathOf('other.txt'), 'written after the backup')
  const terminal = inTerminal(['--config', stack.configFile, 'restore', 'docs', '--in-place'])
  await until(() => terminal.text().includes('Type yes'), { timeoutMs: 120_000, label: 'the question' })
  expect(terminal.text()).toContain('- other.txt')
  terminal.type(`${answer}\n`)
  expect(await terminal.ended, terminal.text()).toBe(code)
  expect(existsSync(pathOf('other.txt'))).toBe(isKept)
})

it.each(['Ctrl-C', 'Ctrl-D', 'SIGTERM', 'SIGHUP', 'a closed terminal'])(
  'cancels the request after %s at the prompt',
  async (ending) => {
    const terminal = inTerminal(['--config', stack.configFile, 'restore', 'docs', '--in-place'])
    await until(() => terminal.text().includes('Type yes'), { timeoutMs: 120_000, label: 'the question' })
    if (ending.startsWith('Ctrl')) terminal.type(ending === 'Ctrl-C' ? '\x03' : '\x04')
    else if (ending.startsWith('SIG')) process.kill(Number(execFileSync('pgrep', ['-P', String(terminal.pid)])), ending)
    else process.kill(Number(terminal.pid), 'SIGKILL')
    await terminal.ended

    const run = stack.client.workflow.getHandle(/Started (\S+)/.exec(terminal.text())?.[1] ?? '')
    await expect.poll(async () => (await run.describe()).status.name, { timeout: 60_000 }).toBe('CANCELLED')
  },
)
