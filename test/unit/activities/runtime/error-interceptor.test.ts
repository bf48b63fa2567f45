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
