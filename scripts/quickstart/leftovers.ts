/**
 * Finds resources that a quickstart run failed to clean up: its directory, its processes and the shared memory of its
 * servers.
 */
import { existsSync } from 'node:fs'
import { readdir, readFile, readlink } from 'node:fs/promises'
import { join } from 'node:path'

/**
 * Returns the PID of every PostgreSQL server that the quickstart started. Reads the logs in `dir`, so call it before
 * `dir` is removed.
 */
export async function readPostmasterPids(dir: string): Promise<Set<string>> {
  const logs = await Promise.all(
    ['east', 'west'].map((site) => readFile(join(dir, 'pair', site, 'supervisor.log'), 'utf8').catch(() => '')),
  )
  return new Set([...logs.join('\n').matchAll(/started postmaster (\d+)/g)].map(([, pid]) => pid ?? ''))
}

/**
 * Describes each resource that a finished run left behind: its directory `dir`, its processes and its servers' shared
 * memory.
 */
export async function findLeftovers(dir: string, servers: Set<string>): Promise<string[]> {
  return [
    ...(existsSync(dir) ? [`folder ${dir}`] : []),
    ...(await findProcesses(dir)),
    ...(await findSharedMemory(servers)),
  ]
}

/** Finds processes whose working directory or command line refers to `dir`. */
async function findProcesses(dir: string): Promise<string[]> {
  const found: string[] = []
  for (const pid of (await readdir('/proc')).filter((name) => /^\d+$/.test(name) && Number(name) !== process.pid)) {
    const [cwd, command] = await Promise.all([
      readlink(`/proc/${pid}/cwd`).catch(() => ''),
      readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => ''),
    ])
    if (cwd.startsWith(dir) || command.includes(dir))
      found.push(`process ${pid} ${command.replaceAll('\0', ' ').slice(0, 80)}`)
  }
  return found
}

/**
 * Finds System V shared memory segments that the given PIDs created. A server that is killed cannot remove its segment.
 */
async function findSharedMemory(servers: Set<string>): Promise<string[]> {
  const text = await readFile('/proc/sysvipc/shm', 'utf8').catch(() => '')
  const rows = text.split('\n').map((line) => line.trim().split(/\s+/))
  return rows.filter((row) => servers.has(row[4] ?? '')).map((row) => `shared memory ${row[1]}`)
}
