/**
 * Supervises one PostgreSQL server as systemd would: runs it as a child process and restarts it when it exits. After
 * the `mask` command, the server cannot be started until `unmask`.
 */
import { appendFileSync } from 'node:fs'
import { readFile, rm, stat } from 'node:fs/promises'
import { createServer } from 'node:net'
import { createInterface } from 'node:readline'
import { join } from 'node:path'
import { startDaemon } from '../../src/util/process/run.ts'
import { postmasterCommand } from './postgres.ts'
import { type SupervisorReply, type SupervisorVerb, controlSocketPath } from './supervisor-client.ts'

/** The supervisor's settings, which it reads from `<dir>/site.json`. */
export interface SiteFile {
  dataDir: string
  binDir: string
  restartSeconds: number
}
type Daemon = Awaited<ReturnType<typeof startDaemon>>

const READY_MS = 120_000
const STOP_MS = 60_000
const pause = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms))

/** Starts, stops and restarts the PostgreSQL server of one site. */
class PostmasterSupervisor {
  private readonly dir: string
  private readonly site: SiteFile
  private shouldRun = false
  private masked = false
  private child: Daemon | undefined
  private lastExit: number | null | undefined
  private logFrom = 0
  private retry: NodeJS.Timeout | undefined

  constructor(dir: string, site: SiteFile) {
    this.dir = dir
    this.site = site
  }

  get logFile(): string {
    return join(this.dir, 'postgres.log')
  }

  log(line: string): void {
    appendFileSync(join(this.dir, 'supervisor.log'), `${new Date().toISOString()} ${line}\n`)
  }

  async answer(verb: SupervisorVerb): Promise<SupervisorReply> {
    this.log(verb)
    switch (verb) {
      case 'start':
        return this.start()
      case 'stop':
        return this.stop()
      case 'mask':
        this.masked = true
        clearTimeout(this.retry)
        return { exitCode: 0, message: 'masked' }
      case 'unmask':
        this.masked = false
        return { exitCode: 0, message: 'unmasked' }
      case 'status':
        return this.status()
      default:
        return { exitCode: 2, message: `unknown command: ${String(verb)}` }
    }
  }

  private status(): SupervisorReply {
    const state = this.child
      ? `up, postmaster ${this.child.pid}`
      : `down${this.lastExit === undefined ? '' : `, last exit ${this.lastExit}`}`
    return {
      exitCode: this.child ? 0 : 3,
      message: `${state}${this.masked ? ', masked' : ''}${this.shouldRun ? '' : ', automatic restart off'}`,
    }
  }

  /**
   * Starts the postmaster and waits until it accepts connections. If it exits instead, the reply contains the end of
   * its log.
   */
  private async start(): Promise<SupervisorReply> {
    if (this.masked) return { exitCode: 4, message: 'masked: cannot start until unmasked' }
    this.shouldRun = true
    clearTimeout(this.retry)
    const child = this.child ?? (await this.spawn())
    const deadline = Date.now() + READY_MS
    while (this.child === child && Date.now() < deadline) {
      if (await this.ready(child.pid)) return { exitCode: 0, message: `up, postmaster ${child.pid}` }
      await pause(50)
    }
    if (this.child === child)
      return { exitCode: 1, message: `postmaster ${child.pid} is not ready after ${READY_MS / 1000} s` }
    return { exitCode: 1, message: `postgres exited ${this.lastExit}: ${await this.readRecentLog()}` }
  }

  /** Returns the last five lines that PostgreSQL has logged since its most recent start. */
  private async readRecentLog(): Promise<string> {
    const text = await readFile(this.logFile).catch(() => Buffer.alloc(0))
    return text.subarray(this.logFrom).toString('utf8').trim().split('\n').slice(-5).join('\n')
  }

  private async spawn(): Promise<Daemon> {
    this.logFrom = await stat(this.logFile).then(
      ({ size }) => size,
      () => 0,
    )
    const child = await startDaemon(postmasterCommand(this.site.dataDir, this.site.binDir), { logFile: this.logFile })
    this.child = child
    this.log(`started postmaster ${child.pid}`)
    void child.exited.then((code) => this.handleExit(child, code))
    return child
  }

  private handleExit(child: Daemon, code: number | null): void {
    if (this.child !== child) return
    this.child = undefined
    this.lastExit = code
    this.log(`postmaster ${child.pid} ended with ${code ?? 'a signal'}`)
    if (this.shouldRun && !this.masked)
      this.retry = setTimeout(() => void this.restart(), this.site.restartSeconds * 1000)
  }

  private async restart(): Promise<void> {
    if (this.shouldRun && !this.masked && !this.child)
      await this.spawn().catch((error: Error) => this.log(`restart failed: ${error.message}`))
  }

  /**
   * Returns true if the server accepts connections, according to the status line of postmaster.pid. `pg_ctl -w` uses
   * the same test.
   */
  private async ready(pid: number): Promise<boolean> {
    const lines = (await readFile(join(this.site.dataDir, 'postmaster.pid'), 'utf8').catch(() => '')).split('\n')
    return Number(lines[0]) === pid && /^(ready|standby)\s*$/.test(lines[7] ?? '')
  }

  async stop(): Promise<SupervisorReply> {
    this.shouldRun = false
    clearTimeout(this.retry)
    const child = this.child
    if (!child) return { exitCode: 0, message: 'down' }
    process.kill(child.pid, 'SIGINT')
    const deadline = Date.now() + STOP_MS
    while (this.child === child && Date.now() < deadline) await pause(20)
    return this.child === child
      ? { exitCode: 1, message: `postmaster ${child.pid} did not stop` }
      : { exitCode: 0, message: 'down' }
  }

  /** Stops PostgreSQL, escalating from SIGINT to SIGQUIT and SIGKILL. */
  async end(): Promise<void> {
    const child = this.child
    this.shouldRun = false
    clearTimeout(this.retry)
    if (!child) return
    for (const [signal, ms] of [
      ['SIGINT', 5000],
      ['SIGQUIT', 5000],
      ['SIGKILL', 5000],
    ] as const) {
      process.kill(child.pid, signal)
      const deadline = Date.now() + ms
      while (this.child === child && Date.now() < deadline) await pause(20)
      if (this.child !== child) return
    }
  }
}

/**
 * Serves commands on the control socket in `dir` until SIGTERM, SIGINT or SIGHUP. Then stops PostgreSQL and returns the
 * exit code.
 */
export async function runSupervisor(dir: string): Promise<number> {
  const site = JSON.parse(await readFile(join(dir, 'site.json'), 'utf8')) as SiteFile
  const supervisor = new PostmasterSupervisor(dir, site)
  const server = createServer((socket) => {
    socket.on('error', () => {})
    createInterface(socket).once('line', (line) => {
      void supervisor
        .answer(line as SupervisorVerb)
        .catch((error: Error): SupervisorReply => ({ exitCode: 1, message: error.message }))
        .then((answer) => socket.end(JSON.stringify(answer)))
    })
  })
  await rm(controlSocketPath(dir), { force: true })
  await new Promise<void>((resolve, reject) => server.once('error', reject).listen(controlSocketPath(dir), resolve))
  supervisor.log(`supervising ${site.dataDir}`)
  await new Promise<void>((resolve) => {
    for (const signal of ['SIGTERM', 'SIGINT', 'SIGHUP'] as const) process.once(signal, () => resolve())
  })
  await supervisor.end()
  supervisor.log('ended')
  server.close()
  return 0
}
