/**
 * Exits as soon as a run schedules an activity, or with code 1 if the run ends first. It follows the history, because
 * most steps of a switch are too short for polling. Usage: `node await-activity.ts RUN ACTIVITY`
 */
import { Connection } from '@temporalio/client'

const [workflowId, activity] = process.argv.slice(2)
const { workflowService } = await Connection.connect()
process.stdout.write('following\n')
let nextPageToken: Uint8Array | undefined
do {
  const request = { namespace: 'default', execution: { workflowId }, waitNewEvent: true, nextPageToken }
  const page = await workflowService.getWorkflowExecutionHistory(request)
  if (
    page.history?.events?.some((event) => event.activityTaskScheduledEventAttributes?.activityType?.name === activity)
  )
    process.exit(0)
  nextPageToken = page.nextPageToken
} while (nextPageToken?.length)
process.exit(1)
