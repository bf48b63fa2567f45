import { describe, expect, it } from 'vitest'
import { formatColumns, formatBytes } from '../../../src/core/format.ts'
import { createOutput } from '../../../src/cli/output.ts'
import { Detached } from '../../../src/cli/context.ts'
import { formatRunPhase, formatStep } from '../../../src/cli/follow.ts'
import { formatProgress } from '../../../src/temporal/runs/describe.ts'
import type { RunView } from '../../../src/contract/updates-and-signals.ts'
import { catchStreams } from '../../support/cli-streams.ts'

describe('in a pipe', () => {
  it('prints each progress line once, as plain text on stderr', () => {
    const caught = catchStreams()
    const output = createOutput(false, caught)
    for (const line of ['capture', 'capture: dump', 'capture', 'capture: dump']) output.progress(line)
    output.settled('  done dump')
    output.settled('  done dump')
    output.result({ id: 'x' }, ['x is taken'])
    expect(caught.stderr).toBe('Progress: capture\nProgress: capture: dump\n  done dump\n')
    expect(caught.stdout).toBe('x is taken\n')
  })

  it('does not repeat a note in the result, unless it has become a warning', () => {
    const caught = catchStreams()
    const output = createOutput(false, caught)
    output.settled('  note: roles are created')
    output.note('Preview\n  Note: jobs are paused.')
    output.result({}, [
      'Restored',
      'roles are created',
      'note: jobs are paused',
      'note: new',
      'warning: jobs are paused',
    ])
    expect(caught.stdout).toBe('Restored\nnote: new\nwarning: jobs are paused\n')
  })
})

describe('in a terminal', () => {
  it('a progress line replaces the previous one and fits the width', () => {
    const caught = catchStreams({ isTTY: true, columns: 30 })
    const output = createOutput(false, caught)
    output.progress('capture: dump: 1.0 MB')
    output.progress(`capture: dump: 2.0 MB ${'of a great deal more '.repeat(5)}`)
    const [, first, second] = caught.stderr.split('\r\x1b[K')
    expect(first).toBe('capture: dump: 1.0 MB')
    expect(second?.length).toBeLessThan(30)
    expect(caught.stderr).not.toContain('\n')
  })

  it('finished steps remain, and the progress line is cleared before the result', () => {
    const caught = catchStreams({ isTTY: true })
    const output = createOutput(false, caught)
    output.progress('dump')
    output.settled('  done dump')
    output.progress('upload')
    output.result({}, ['taken'])
    expect(caught.stderr).toBe('\r\x1b[Kdump\r\x1b[K  done dump\n\r\x1b[Kupload\r\x1b[K')
  })
})

describe('with --json', () => {
  it('stdout is exactly one document and stderr is silent', () => {
    const caught = catchStreams({ isTTY: true })
    const output = createOutput(true, caught)
    output.progress('capture')
    output.settled('done')
    output.note('backup/x')
    output.result({ id: 'x' }, ['x is taken'])
    expect(JSON.parse(caught.stdout)).toEqual({ id: 'x' })
    expect(caught.stderr).toBe('')
  })

  it('a command without a result prints null', () => {
    const caught = catchStreams()
    createOutput(true, caught).result(undefined, [])
    expect(JSON.parse(caught.stdout)).toBeNull()
  })
})

describe('the progress of a run', () => {
  const view: RunView = { phase: 'fence', steps: [], paused: false, log: [], isIrreversible: false }

  it('shows a pending operator decision instead of the phase', () => {
    const awaiting = { subject: 'fence', reason: 'the host is gone', actions: ['attestFenced', 'abort'] }
    expect(formatRunPhase({ ...view, awaiting })).toBe('waiting for you: fence: the host is gone (attestFenced, abort)')
  })

  it('shows the plan and the approval count while awaiting approval', () => {
    const plan = { hash: 'abc', text: ['fence east', 'promote west'], approvals: [], requiredApprovals: 1 }
    expect(formatRunPhase({ ...view, phase: 'approval', plan })).toBe(
      'approval: plan abc: fence east; promote west (0 of 1)',
    )
  })

  it('shows the phase and the running step', () => {
    const steps = [
      { id: 'prepareStop', name: 'prepareStop', status: 'done' } as const,
      { id: 'fence', subject: 'east', name: 'fence east', status: 'running' } as const,
    ]
    expect(formatRunPhase({ ...view, steps })).toBe('fence: Fence east')
    expect(formatRunPhase({ ...view, steps }, { hasPhaseName: false })).toBe('Fence east')
    expect(formatRunPhase({ ...view, steps: [] }, { hasPhaseName: false })).toBe('')
    expect(formatRunPhase({ ...view, steps, paused: true })).toBe('paused: Fence east')
  })

  it('shows steps with duration and detail, and bytes with an estimated total', () => {
    expect(formatStep({ id: 'snapshot', name: 'snapshot', status: 'done', seconds: 1.26, detail: '3 objects' })).toBe(
      '  done     Take a snapshot 1.3 s: 3 objects',
    )
    expect(formatProgress({ phase: 'dump', bytes: 1_500_000, totalBytes: 30_000_000 })).toBe(
      'dump 1.5 MB of about 30.0 MB',
    )
  })
})

describe('a detached run', () => {
  it('prints the commands to follow and cancel it', () => {
    expect(new Detached('backup/orders/1').lines).toEqual([
      'backup/orders/1 continues in the background',
      'to watch it: holdfast run follow backup/orders/1',
      'to stop it:  holdfast run cancel backup/orders/1',
    ])
  })

  it.each(['failover/shop', 'failback/shop', 'rebuild-standby/shop'])(
    'suggests abort instead of cancel for %s',
    (id) => {
      expect(new Detached(id).value).toMatchObject({ stop: `holdfast run cancel ${id} --reason <text>` })
    },
  )
})

describe('numbers and tables', () => {
  it('bytes have a unit', () => {
    expect([0, 999, 1000, 1_234_567, 5e12].map(formatBytes)).toEqual(['0 B', '999 B', '1.0 kB', '1.2 MB', '5.0 TB'])
  })
  it('columns are padded to their widest cell', () => {
    expect(
      formatColumns([
        ['a', 'bb'],
        ['ccc', 'd'],
      ]),
    ).toEqual(['a    bb', 'ccc  d'])
  })
})
