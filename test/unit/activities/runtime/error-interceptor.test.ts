/** Tests the conversion of an activity's error to a Temporal failure. */
import { asyncLocalStorage, type Context } from '@temporalio/activity'
import { expect, test } from 'vitest'
import { ErrorInterceptor } from '../../../../activities/runtime/error-interceptor.ts'
import { errors } from '../../../../src/core/errors.ts'

test("the advice names the failover group of the activity's input", async () => {
  const fail = () => Promise.reject(errors.standbyUnhealthy('site east does not stream'))
  const execute = () => new ErrorInterceptor().execute({ args: [{ group: 'shop' }], headers: {} }, fail)
  const context = { cancellationSignal: new AbortController().signal } as Context
  await expect(asyncLocalStorage.run(context, execute)).rejects.toMatchObject({
    type: 'STANDBY_UNHEALTHY',
    message: expect.stringMatching(/holdfast standby rebuild shop$/),
  })
})

test.each([
  ['PROCESS_TIMEOUT', new DOMException('timed out', 'TimeoutError')],
  ['TEMPORAL_UNREACHABLE', Object.assign(new Error('Deadline exceeded'), { code: 4 })],
  ['UNEXPECTED', new TypeError('not a function')],
])('an error of a library becomes %s: %s', async (type, error) => {
  const execute = () => new ErrorInterceptor().execute({ args: [], headers: {} }, () => Promise.reject(error))
  const context = { cancellationSignal: new AbortController().signal } as Context
  await expect(asyncLocalStorage.run(context, execute)).rejects.toMatchObject({ type, nonRetryable: false })
})
