/**
 * The entry point for a machine that has only Node 20 and npm. Installs the packages if they are missing, and then runs
 * the script with the project's own Node, with the same arguments, signals and exit code.
 *
 *   node scripts/bootstrap.mjs scripts/test.ts test/unit
 *
 * With `--brief` before the script, the script runs without its Node flags. If this process already is the project's
 * Node, it then runs the script itself, which saves a second start of Node.
 */
import { spawn } from 'node:child_process'
import { existsSync, readFileSync, realpathSync, symlinkSync } from 'node:fs'
import module from 'node:module'
import { constants } from 'node:os'
import { delimiter, dirname, join, resolve } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'
import { findCompileCacheFolder } from '../src/util/process/compile-cache-folder.mjs'
import { withLock } from '../src/util/process/lock.mjs'
import { readNodeFlags } from './node-flags.mjs'

const root = dirname(dirname(fileURLToPath(import.meta.url)))
const bin = join(root, 'node_modules', '.bin')
const SIGNALS = /** @type {const} */ (['SIGINT', 'SIGTERM', 'SIGHUP'])

await main()

async function main() {
  const isBrief = process.argv[2] === '--brief'
  const [script, ...args] = process.argv.slice(isBrief ? 3 : 2)
  if (!script) fail('usage: node scripts/bootstrap.mjs [--brief] <script.ts> [arguments]')
  if (Number(process.versions.node.split('.')[0]) < 20)
    fail(`Node 20 or later and npm are required; found Node ${process.versions.node}`)
  if (!arePackagesCurrent())
    await withLock(root, install, { onWait: () => say('another run is installing the packages: waiting for it') })
  if (!existsSync(join(bin, 'node'))) await withLock(root, linkNode)
  const path = resolve(root, script)
  process.env.PATH = [bin, process.env.PATH].join(delimiter)
  if (isBrief && realpathSync(join(bin, 'node')) === process.execPath) return runInProcess(path, args)
  execProgram(join(bin, 'node'), [...(isBrief ? [] : readNodeFlags(path)), path, ...args])
}

async function runInProcess(/** @type {string} */ script, /** @type {string[]} */ args) {
  // With the cache, Node does not load its TypeScript parser at all.
  const cache = findCompileCacheFolder(process.env)
  if (cache) module.enableCompileCache(cache)
  process.argv.splice(1, process.argv.length, script, ...args)
  await import(pathToFileURL(script).href)
}

/**
 * npm 10 removes this link when it skips the Node package of another platform, which has a program of the same name.
 */
async function linkNode() {
  const name = `node-${process.platform}-${process.arch}`
  if (!existsSync(join(root, 'node_modules', name)))
    fail(
      `The package ${name} is missing. Holdfast runs on Linux (x86-64 or arm64); there, remove node_modules and try again`,
    )
  if (!existsSync(join(bin, 'node'))) symlinkSync(join('..', name, 'bin', 'node'), join(bin, 'node'))
}

/**
 * True if node_modules matches package-lock.json. npm writes its own lock file there as the last step of an install.
 */
function arePackagesCurrent() {
  const locked = readLockedPackages(join(root, 'package-lock.json'))
  const present = readLockedPackages(join(root, 'node_modules', '.package-lock.json'))
  if (!locked || !present) return false
  const same = (/** @type {string} */ path) => present[path]?.version === locked[path]?.version
  // An optional package for another platform may be missing. Every installed package must have the locked version.
  const needed = Object.keys(locked).filter(
    (path) => path !== '' && !locked[path].optional && !locked[path].devOptional,
  )
  return needed.every(same) && Object.keys(present).every((path) => !(path in locked) || same(path))
}

/** @returns {Record<string, { version?: string, optional?: boolean, devOptional?: boolean }> | undefined} */
function readLockedPackages(/** @type {string} */ file) {
  try {
    return JSON.parse(readFileSync(file, 'utf8')).packages
  } catch {
    return undefined
  }
}

async function install() {
  if (arePackagesCurrent()) return
  say('installing packages (npm ci), once: about a minute')
  const started = Date.now()
  const seconds = () => Math.round((Date.now() - started) / 1000)
  const ticker = setInterval(() => say(`installing packages: ${seconds()} s`), 10_000)
  const { code, output } = await npm([
    'ci',
    '--include=dev',
    '--include=optional',
    '--ignore-scripts',
    '--no-audit',
    '--no-fund',
  ])
  clearInterval(ticker)
  if (code !== 0) fail(`npm ci exited with ${code}:\n${output.trim().split('\n').slice(0, 40).join('\n')}`)
  if (!arePackagesCurrent())
    fail(`node_modules is incomplete after npm ci; remove node_modules and try again\n${output.trim()}`)
  say(`packages installed in ${seconds()} s`)
}

/** Runs npm in its own process group, so that a signal also reaches its child processes. */
async function npm(/** @type {string[]} */ args) {
  const path = (process.env.PATH ?? '')
    .split(delimiter)
    .filter((folder) => folder !== bin)
    .join(delimiter)
  const child = spawn('npm', args, {
    cwd: root,
    detached: true,
    stdio: ['ignore', 'pipe', 'pipe'],
    env: { ...process.env, PATH: path },
  })
  let output = ''
  for (const stream of [child.stdout, child.stderr])
    stream.on('data', (chunk) => {
      output = (output + chunk).slice(-20_000)
    })
  const ended = new Promise((done) => {
    child.on('error', (error) => done(`an error: ${error.message} (is npm on PATH?)`))
    child.on('close', (code, signal) => done(code ?? signal))
  })
  /** @type {NodeJS.Signals | undefined} */
  let stopped
  const stop = (/** @type {NodeJS.Signals} */ signal) => {
    // One Ctrl-C can arrive twice, from the terminal and forwarded by npm. Remember only the first signal.
    stopped ??= signal
    killGroup(child.pid, 'SIGTERM')
    setTimeout(() => killGroup(child.pid, 'SIGKILL'), 3_000).unref()
  }
  for (const signal of SIGNALS) process.on(signal, stop)
  const code = await ended
  for (const signal of SIGNALS) process.off(signal, stop)
  if (stopped) {
    killGroup(child.pid, 'SIGKILL')
    process.exit(128 + constants.signals[stopped])
  }
  return { code, output }
}

function killGroup(/** @type {number | undefined} */ pid, /** @type {NodeJS.Signals} */ signal) {
  try {
    if (pid) process.kill(-pid, signal)
  } catch {
    // The process group has already exited.
  }
}

/**
 * Runs `program` in place of this process, using execve on Node 22.15 and later. Older versions spawn a child and exit
 * with its status.
 */
function execProgram(/** @type {string} */ program, /** @type {string[]} */ args) {
  const env = { ...process.env }
  const { execve } = /** @type {{ execve?: (file: string, args: string[], env: NodeJS.ProcessEnv) => never }} */ (
    /** @type {unknown} */ (process)
  )
  if (execve) {
    // Suppresses the warning that execve is experimental.
    process.removeAllListeners('warning')
    execve.call(process, program, [program, ...args], env)
  }
  const child = spawn(program, args, { stdio: 'inherit', env })
  // Ctrl-C reaches every process of the group. Forwarding it would signal the child twice.
  const terminal = [process.stdin, process.stdout, process.stderr].some(({ isTTY }) => isTTY)
  for (const signal of SIGNALS)
    process.on(signal, () => {
      if (!(terminal && signal === 'SIGINT')) child.kill(signal)
    })
  child.on('error', (error) => fail(`Cannot start ${program}: ${error.message}`))
  child.on('close', (code, signal) => {
    for (const name of SIGNALS) process.removeAllListeners(name)
    if (signal) process.kill(process.pid, signal)
    else process.exit(code ?? 1)
  })
}

function say(/** @type {string} */ text) {
  process.stderr.write(`${text}\n`)
}

/** @returns {never} */
function fail(/** @type {string} */ text) {
  say(text)
  process.exit(1)
}
