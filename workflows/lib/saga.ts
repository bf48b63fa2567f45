/** Rolls back the completed steps of a failed workflow (the saga pattern). */
import { ApplicationFailure } from '@temporalio/common'
import { CancellationScope, log } from '@temporalio/workflow'
import { asFailure, ERRORS, type ErrorCode } from '../../src/core/errors.ts'
import { unwrapFailure, rootFailure } from './failure.ts'

/** A stack of rollback actions. */
export interface Saga {
  /** Registers a rollback action. Call it before the step; the action must be harmless if the step never ran. */
  undoBy(name: string, undo: () => Promise<unknown>): void
  /** Discards all registered actions, at a point of no return. */
  forget(): void
  /** Runs all actions in reverse order, even if some fail or the run is cancelled. Returns the failed actions. */
  compensate(): Promise<{ name: string; error: string }[]>
}

/** Creates an empty saga. `onUndo` is called after each successful rollback action. */
export function createSaga(onUndo?: (name: string) => void): Saga {
  let undos: { name: string; undo: () => Promise<unknown> }[] = []
  return {
    undoBy(name, undo) {
      undos.unshift({ name, undo })
    },
    forget() {
      undos = []
    },
    async compensate() {
      const failed: { name: string; error: string }[] = []
      const todo = undos
      undos = []
      await CancellationScope.nonCancellable(async () => {
        for (const { name, undo } of todo) {
          try {
            await undo()
            onUndo?.(name)
          } catch (error) {
            const { message } = rootFailure(error)
            failed.push({ name, error: message })
            log.error('undo failed', { name, error: message })
          }
        }
      })
      return failed
    },
  }
}

/**
 * Runs `body` and rolls back the saga if it fails. Call it inside `withLocks`, so that no other run sees a partial rollback. Rethrows the
 * error, with any rollback failures added to its message.
 *
 * @param rollbackFailureCode - Replaces the error code if the rollback fails.
 */
export async function withRollback<T>(saga: Saga, body: () => Promise<T>, rollbackFailureCode?: ErrorCode): Promise<T> {
  try {
    return await body()
  } catch (error) {
    const failedRollbacks = await saga.compensate()
    if (failedRollbacks.length === 0) throw error
    const { code, message, about, ...rest } = unwrapFailure(error)
    const next = rollbackFailureCode ? ERRORS[rollbackFailureCode].next : rest.next
    const fullMessage = `${message}. Some steps could not be undone: ${failedRollbacks.map((u) => `${u.name}: ${u.error}`).join('; ')}`
    throw ApplicationFailure.create({
      type: rollbackFailureCode ?? code,
      nonRetryable: true,
      ...asFailure(fullMessage, { ...about, next }),
      ...(error instanceof Error && { cause: error }),
    })
  }
}
