/**
 * A program that runs `stage` or `commit` of a restore in place, and kills itself at a given step. It prints the step
 * as JSON first.
 *
 * A step is a new progress phase, a check for a stale attempt, a completed rename (which includes each journal write),
 * or the method's return. Steps whose names are in `ignored` do not count.
 */
import { readFileSync, writeSync } from 'node:fs'
import fs from 'node:fs/promises'
import { syncBuiltinESMExports } from 'node:module'
import { basename } from 'node:path'
import type { DriverContext } from '../../src/core/progress.ts'
import { type KilledStep, openInPlaceSource } from './in-place-source.ts'

const input = JSON.parse(readFileSync(process.argv[2] ?? '', 'utf8'))
const { inPlace, artifacts } = await openInPlaceSource(input)

function die(killed: KilledStep): void {
  writeSync(1, JSON.stringify(killed))
  process.kill(process.pid, 'SIGKILL')
}

const reached = new Set<string>()
function reachStep(event: string): void {
  // Every attempt must have the same steps, but each one adds WAL segments and may add a timeline.
  const name = event.replace(/[0-9A-F]{24}/, 'WAL segment').replace(/[0-9A-F]{8}\.history/, 'timeline history')
  if (input.ignored.includes(name)) return
  reached.add(name)
  if (reached.size === input.step) die({ name, number: reached.size, hasReturned: false })
}

const { rename } = fs
fs.rename = async (from, to) => {
  await rename(from, to)
  reachStep(`renamed to ${basename(String(to))}`)
}
syncBuiltinESMExports()

const context: DriverContext = {
  signal: new AbortController().signal,
  onProgress: ({ phase }) => reachStep(phase),
  requireCurrent: async () => reachStep('check for a stale attempt'),
}
const request = { context, artifacts, manifest: input.manifest, dir: input.dir, options: input.options }
if (input.method === 'stage') await inPlace.stage(request)
else await inPlace.commit(request, input.confirm, input.staged)
die({ name: `${input.method} returned`, number: reached.size + 1, hasReturned: true })
