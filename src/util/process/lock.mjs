/**
 * A machine-wide mutex between processes. The lock is an abstract socket, which the kernel releases when its process
 * exits for any reason. No file is left on disk.
 */
import { createHash } from 'node:crypto'
import { createServer } from 'node:net'
import { platform } from 'node:os'
import { setTimeout as pause } from 'node:timers/promises'

/**
 * Runs `work` while holding the lock `name`. Calls `onWait` once if another process holds it.
 * @template T
 * @param {string} name
 * @param {() => Promise<T>} work
 * @param {{ onWait?: () => void, signal?: AbortSignal }} [options]
 * @returns {Promise<T>}
 */
export async function withLock(name, work, options = {}) {
  // Only Linux has abstract sockets. Other systems run without a lock.
  if (platform() !== 'linux') return work()
  const digest = createHash('sha256').update(`${process.getuid?.()} ${name}`).digest('hex').slice(0, 32)
  let server = await tryListen(`\0holdfast-${digest}`)
  if (!server) options.onWait?.()
  while (!server) {
    await pause(200, undefined, { signal: options.signal })
    server = await tryListen(`\0holdfast-${digest}`)
  }
  try {
    return await work()
  } finally {
    server.close()
  }
}

/** @param {string} path */
function tryListen(path) {
  const server = createServer()
  return new Promise((resolve, reject) => {
    server.once('error', (/** @type {NodeJS.ErrnoException} */ error) =>
      error.code === 'EADDRINUSE' ? resolve(undefined) : reject(error),
    )
    server.listen(path, () => resolve(server))
  })
}
