/** Injects the fault that START_FAULT names into the start of `holdfast up`. Load it with `node --import`. */
import { ScheduleClient } from '@temporalio/client'
import { IllegalStateError } from '@temporalio/common'
import { Worker } from '@temporalio/worker'

// Child processes must not load this module.
delete process.env['NODE_OPTIONS']

if (process.env['START_FAULT'] === 'worker')
  Worker.prototype.run = () => Promise.reject(new IllegalStateError('injected failure'))
else {
  const { list } = ScheduleClient.prototype
  let hasFailed = false
  ScheduleClient.prototype.list = function (options) {
    // The status lists the schedules too, and must not use up the fault.
    if (new Error().stack?.includes('reconcileSchedules')) {
      if (!hasFailed) {
        hasFailed = true
        throw new Error('injected timeout')
      }
      process.stdout.write('Temporal answers again\n')
    }
    return list.call(this, options)
  }
}
