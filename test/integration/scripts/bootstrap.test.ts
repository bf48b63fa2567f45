/** Tests how npm scripts start on Node 20 with npm 10. */
import { execFileSync, spawn, spawnSync } from 'node:child_process'
import { cp, mkdir, mkdtemp, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { expect, onTestFinished, test } from 'vitest'

const BOOTSTRAP = fileURLToPath(new URL('../../../scripts/bootstrap.mjs', import.meta.url))
const WITHOUT_EXECVE = 'data:text/javascript,process.execve=undefined'
const PRESSES = 5
/** A program that prints each SIGINT, and exits one second after the last one. */
const COUNTS = `let count = 0, idle
process.on('SIGINT', () => { console.log('heard ' + ++count); clearTimeout(idle); idle = setTimeout(() => process.exit(7), 1000) })
setInterval(() => {}, 1000)
console.log('ready')`

// Node 20 has no process.execve. A terminal sends Ctrl-C to the whole foreground process group.
test('each Ctrl-C reaches the program once, and its exit code is propagated', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-terminal-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const program = join(dir, 'counts.mjs')
  await writeFile(program, COUNTS)
  // Without exec, the shell would die from the signal, regardless of how the program handles it.
  const command = `exec '${process.execPath}' --import '${WITHOUT_EXECVE}' '${BOOTSTRAP}' '${program}'`
  const terminal = spawn('script', ['--quiet', '--return', '--command', command, '/dev/null'], {
    stdio: ['pipe', 'pipe', 'inherit'],
    env: { ...process.env, SHELL: '/bin/sh' },
  })
  onTestFinished(() => void terminal.kill('SIGKILL'))
  let shown = ''
  let pressed = 0
  terminal.stdout.on('data', (chunk: Buffer) => {
    shown += chunk.toString()
    // Wait for the reply to the previous Ctrl-C, because pending signals of the same type are merged.
    const heard = shown.match(/ready|heard/g)?.length ?? 0
    if (heard > pressed && pressed < PRESSES) {
      pressed += 1
      terminal.stdin.write('\x03')
    }
  })
  const code = await new Promise((resolve) => terminal.once('close', resolve))
  expect(shown.match(/heard \d+/g)?.at(-1)).toBe(`heard ${PRESSES}`)
  expect(code).toBe(7)
})

test("runs the project's Node even if npm did not link it into node_modules/.bin", async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-bootstrap-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  for (const file of [
    'scripts/bootstrap.mjs',
    'scripts/node-flags.mjs',
    'src/util/process/lock.mjs',
    'src/util/process/compile-cache-folder.mjs',
  ])
    await cp(join(BOOTSTRAP, '../..', file), join(dir, file))
  const nodeBin = join(dir, `node_modules/node-linux-${process.arch}/bin`)
  for (const folder of [nodeBin, join(dir, 'node_modules/.bin')]) await mkdir(folder, { recursive: true })
  await symlink(process.execPath, join(nodeBin, 'node'))
  for (const file of ['package-lock.json', 'node_modules/.package-lock.json'])
    await writeFile(join(dir, file), '{"packages":{}}')
  await writeFile(join(dir, 'script.mjs'), 'console.log(process.argv0)')
  const output = execFileSync(process.execPath, [join(dir, 'scripts/bootstrap.mjs'), 'script.mjs'], {
    encoding: 'utf8',
  })
  expect(output).toBe(`${dir}/node_modules/.bin/node\n`)
})

test('runs a brief command in its own process, with the arguments and the exit code but without the Node flags', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-brief-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const script = join(dir, 'script.mjs')
  await writeFile(
    script,
    '#!/usr/bin/env -S node --no-deprecation\nconsole.log(...process.execArgv, ...process.argv.slice(1))\nprocess.exitCode = 3',
  )
  // A second start of Node would lose this flag.
  const result = spawnSync(process.execPath, ['--no-warnings', BOOTSTRAP, '--brief', script, 'backup'], {
    encoding: 'utf8',
  })
  expect(result).toMatchObject({ status: 3, stdout: `--no-warnings ${script} backup\n` })
})
