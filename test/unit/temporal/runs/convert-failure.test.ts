import { ApplicationFailure, CancelledFailure, WorkflowFailedError, WorkflowNotFoundError } from '@temporalio/client'
import { NamespaceNotFoundError } from '@temporalio/common'
import { describe, expect, it } from 'vitest'
import { getConfigEntry } from '../../../../src/config/lookup.ts'
import { toFailure } from '../../../../src/temporal/runs/convert-failure.ts'
import { createOutput } from '../../../../src/cli/output.ts'
import { asFailure, ERRORS, type ErrorCode, HoldfastError } from '../../../../src/core/errors.ts'
import { catchStreams, holdfast } from '../../../support/cli-streams.ts'

const failed = (cause: Error) =>
  new WorkflowFailedError('Workflow execution failed', cause, 'NON_RETRYABLE_FAILURE' as never)

describe('an error reported by the CLI', () => {
  it.each(Object.keys(ERRORS) as ErrorCode[])(
    '%s has its registered exit code, whether thrown locally or in a workflow',
    (code) => {
      const here = toFailure(new HoldfastError(code, 'what and where', { object: 'it' }))
      const carried = asFailure('what and where', { object: 'it', next: ERRORS[code].next })
      const inRun = toFailure(failed(ApplicationFailure.create({ type: code, ...carried })))
      expect(here).toEqual({
        code,
        message: 'what and where',
        next: ERRORS[code].next,
        object: 'it',
        exitCode: ERRORS[code].exitCode,
      })
      expect(inRun).toEqual(here)
    },
  )

  it('is found in a chain of nested causes', () => {
    const cause = new HoldfastError('SPACE_SHORT', 'no space left')
    expect(toFailure(new Error('outer', { cause: new Error('inner', { cause }) })).code).toBe('SPACE_SHORT')
  })

  it('is NOT_FOUND if the run does not exist', () => {
    expect(toFailure(new WorkflowNotFoundError('gone', 'backup/x', undefined))).toMatchObject({
      code: 'NOT_FOUND',
      object: 'backup/x',
      exitCode: 6,
    })
  })

  it('is CANCELLED if the run was cancelled', () => {
    expect(toFailure(failed(new CancelledFailure('cancelled')))).toMatchObject({ code: 'CANCELLED', exitCode: 130 })
  })

  it('is TEMPORAL_UNREACHABLE if the connection to the server is lost', () => {
    const grpc = Object.assign(new Error('14 UNAVAILABLE: connection lost'), { code: 14 })
    expect(toFailure(new Error('failed', { cause: grpc }))).toMatchObject({ code: 'TEMPORAL_UNREACHABLE', exitCode: 8 })
  })

  it('is CONFIG_INVALID if the namespace does not exist, with the command to create it', () => {
    expect(toFailure(new NamespaceNotFoundError('defalt'))).toMatchObject({
      code: 'CONFIG_INVALID',
      object: 'temporal.namespace',
      next: expect.stringContaining('temporal operator namespace create --namespace defalt'),
    })
  })

  it('is INPUT_INVALID if Temporal rejects an argument', () => {
    const grpc = Object.assign(new Error('3 INVALID_ARGUMENT: WorkflowId is not set on request.'), { code: 3 })
    expect(toFailure(new Error('failed', { cause: grpc }))).toMatchObject({ code: 'INPUT_INVALID', exitCode: 2 })
  })

  it('is UNEXPECTED with the original message for an unknown error', () => {
    expect(toFailure(new TypeError('x is not a function'))).toMatchObject({
      code: 'UNEXPECTED',
      message: 'x is not a function',
      exitCode: 1,
    })
  })

  it('has a registered code even for an unknown error', () => {
    expect(Object.keys(ERRORS)).toContain(toFailure(new TypeError('x is not a function')).code)
  })

  it('for TARGET_OUT_OF_RANGE suggests the status option that shows the recoverable window', async () => {
    const { stdout } = await holdfast('status', '--help')
    const [, option = 'none'] =
      /holdfast status (--\S+)/.exec(toFailure(new HoldfastError('TARGET_OUT_OF_RANGE', 'too early')).next) ?? []
    expect(stdout).toMatch(new RegExp(`${option} .*recoverable window`))
  })

  it('is one document on stderr with --json, and two lines without', () => {
    const failure = toFailure(new HoldfastError('BUSY', 'it runs', { next: 'wait' }))
    const [json, plain] = [catchStreams(), catchStreams()]
    createOutput(true, json).failure(failure)
    createOutput(false, plain).failure(failure)
    expect(JSON.parse(json.stderr)).toEqual({
      error: { code: 'BUSY', message: 'it runs', next: 'wait', object: null, exitCode: 5 },
    })
    expect(json.stdout + plain.stdout).toBe('')
    expect(plain.stderr).toBe('BUSY: it runs\nnext: wait\n')
  })
})

it('does not suggest a recovery point for an unknown name in the configuration', () => {
  expect(() => getConfigEntry('repository', { hot: {} }, 'cold')).toThrow(
    expect.objectContaining({ code: 'NOT_FOUND', next: 'correct the name, or add the repository to holdfast.yaml' }),
  )
})
