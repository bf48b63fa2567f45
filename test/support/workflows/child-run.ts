/** Starts a workflow as a child, for tests of input that only a parent workflow may set. */
import type { Client, WorkflowHandle } from '@temporalio/client'
import { defaultPayloadConverter } from '@temporalio/common'
import proto from '@temporalio/proto'
import { CONTROL_QUEUE } from '../../../src/contract/queues-and-roles.ts'
import { until } from '../../../src/util/concurrency/wait.ts'

const { CommandType, ParentClosePolicy } = proto.temporal.api.enums.v1

/**
 * Acts as the worker of a parent workflow, so that no second workflow bundle is needed. The parent ends when the child
 * has started.
 */
export async function startAsChild(
  client: Client,
  type: string,
  workflowId: string,
  input: object,
): Promise<WorkflowHandle> {
  const { workflowService, options } = client
  const { namespace } = options
  const name = `parent of ${workflowId}`
  const parent = await client.workflow.start('testParent', { taskQueue: name, workflowId: name })
  const poll = () => workflowService.pollWorkflowTaskQueue({ namespace, taskQueue: { name } })
  const { taskToken } = await client.withDeadline(Date.now() + 60_000, poll)
  const command = {
    commandType: CommandType.COMMAND_TYPE_START_CHILD_WORKFLOW_EXECUTION,
    startChildWorkflowExecutionCommandAttributes: {
      workflowId,
      workflowType: { name: type },
      taskQueue: { name: CONTROL_QUEUE },
      input: { payloads: [defaultPayloadConverter.toPayload(input)] },
      parentClosePolicy: ParentClosePolicy.PARENT_CLOSE_POLICY_ABANDON,
    },
  }
  await workflowService.respondWorkflowTaskCompleted({ namespace, taskToken, commands: [command] })
  const hasStarted = async () =>
    (await parent.fetchHistory()).events?.some((event) => event.childWorkflowExecutionStartedEventAttributes)
  await until(hasStarted, { timeoutMs: 120_000, label: `the start of ${workflowId}` })
  await parent.terminate()
  return client.workflow.getHandle(workflowId)
}
