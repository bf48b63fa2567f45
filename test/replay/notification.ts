/** The replay scenario for a `notify` run that has messages to send. */
import type { NotifyState } from '../../src/contract/notify.ts'
import { nonRetryableFailure } from '../support/workflows/source.ts'
import type { Scenario } from '../support/workflows/stage.ts'

/** One channel accepts its message, and the other refuses it. */
export function notification(): Scenario {
  const at = '2026-01-15T12:00:00.000Z'
  const thread = {
    id: 'source/orders',
    key: 'abc',
    severity: 'P1',
    title: 'orders: the last backup failed',
    openedAt: at,
  }
  const text = { summary: 'orders: the last backup failed: the disk is full.' }
  const state: NotifyState = {
    ...{ since: at, ended: {}, pinged: {}, deliveryFailures: [] },
    threads: [{ ...thread, severity: 'P1', text, state: 'failing', since: at, delivered: {} }],
  }
  const messages = ['chat', 'mail'].map((channel) => ({
    ...thread,
    ...text,
    channel,
    event: 'opened',
    first: true,
    state: 'failing',
  }))
  return {
    name: 'notify',
    type: 'notify',
    input: {},
    fakes: {
      detectIncidents: async () => ({
        state,
        messages,
        pings: [{ source: 'orders', signal: 'fail', state: 'x ended' }],
        heartbeat: true,
      }),
      sendMessage: async ({ channel }) => {
        if (channel === 'mail') throw nonRetryableFailure('MESSAGE_REFUSED', 'the mail server refuses the sender')
        return {}
      },
      ping: async () => undefined,
    },
  }
}
