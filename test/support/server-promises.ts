/** Contract tests that every test server must pass. */
import { mkdirSync, mkdtempSync, readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import type { Server } from '../../scripts/toolbox/server.ts'
import { isGroupAlive } from '../../src/util/process/launch.ts'

type Started = Server & { dir: string; port: number }

export interface ServerUnderTest<S extends Started> {
  name: string
  /** Required programs. The tests are skipped if any is missing. */
  needs: readonly string[]
  start(options?: { dir?: string; port?: number }): Promise<S>
  /** Stores a value on the server. */
  write(server: S): Promise<void>
  /** Returns the value stored by `write`, or undefined if the server is empty. */
  read(server: S): Promise<unknown>
}

/** Registers the tests. */
export function serverPromises<S extends Started>({ name, needs, start, write, read }: ServerUnderTest<S>): void {
  describe.skipIf(!needs.every(lookUpProgram))(`${name} test server`, () => {
    let folder: string
    let started: Server[]
    const before = process.env.TMPDIR
    beforeEach(() => {
      folder = mkdtempSync(join(tmpdir(), 'holdfast-server-'))
      mkdirSync(join(folder, 'tmp'))
      process.env.TMPDIR = join(folder, 'tmp')
      started = []
    })
    afterEach(async () => {
      for (const server of started) await server.stop()
      if (before === undefined) delete process.env.TMPDIR
      else process.env.TMPDIR = before
      rmSync(folder, { recursive: true })
    })
    const begin: typeof start = async (options) => {
      const server = await start(options)
      started.push(server)
      return server
    }

    it('keeps its data when restarted with the same directory and port', async () => {
      const dir = join(folder, 'data')
      const first = await begin({ dir })
      await write(first)
      await first.stop()
      const again = await begin({ dir, port: first.port })
      expect(await read(again)).toBeDefined()
      expect(again).toMatchObject({ dir, port: first.port })
    })

    it('starts empty, reports a port conflict, and leaves no process or directory after it stops', async () => {
      const server = await begin()
      expect(await read(server)).toBeUndefined()
      await expect(begin({ port: server.port })).rejects.toThrow(/address already in use/i)
      expect(readdirSync(join(folder, 'tmp')), 'only the folder of the first server').toHaveLength(1)
      expect(isGroupAlive(server.pid)).toBe(true)
      await server.stop()
      expect(isGroupAlive(server.pid)).toBe(false)
      expect(readdirSync(join(folder, 'tmp'))).toEqual([])
    })
  })
}
