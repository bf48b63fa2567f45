/** Tests the validation and prechecks of the user's own steps, and the secrets of a runbook. */
import { expect, test } from 'vitest'
import { createPlanStepActivities } from '../../../../activities/failover/plan-steps.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { formatPsql, formatSecret, formatTemplate } from '../../../../src/failover/runbook/shell.ts'
import { inActivity } from '../../../support/activity.ts'

const site =
  '{ host: db, address: 127.0.0.9, dataDir: /nowhere, supervisor: { start: [x], stop: [x], mask: [x], unmask: [x] } }'
const parseSteps = (steps: string) =>
  parseConfig(
    `repositories: {}
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
applications: { api: { type: command, stop: [no-such-program], start: ["true"] } }
failoverGroups:
  shop:
    primary: east
    database: { user: u, replicationUser: r, slot: s }
    sites: { east: ${site}, west: ${site} }
    fence: [{ type: stop-instance }]
    steps: { ${steps} }
`,
    'holdfast.yaml',
  )
const manual = (name: string) => `{ type: manual, name: ${name}, instructions: x }`

test.each([
  ['before: [{ type: pgbounce, name: a }]', /application, http, pgbouncer, redis, dns, manual, parallel/],
  ['before: [{ type: application, name: a, application: apy, action: stop }]', /there is no application "apy"/],
  ['before: [{ type: http, name: a, url: x, to: north }]', /there is no site "north"/],
  [`before: [${manual('a')}], after: [${manual('a')}]`, /another step is named "a"/],
  [`before: [{ type: parallel, steps: [${manual('a')}, ${manual('b')}] }]`, /one person at a time/],
  [
    'after: [{ type: pgbouncer, name: a, connection: x, database: d }]',
    /move this step to "before".*set clientConnection/s,
  ],
  ['after: [{ type: redis, name: a, addresses: { east: "a:1" } }]', /add the address for west/],
])('rejects %s', (steps, message) => {
  expect(() => parseSteps(steps)).toThrow(message)
})

test.each([
  ['type: application, application: api, action: start', 'install no-such-program', true],
  ['type: http, url: "http://127.0.0.1:1/secret-path"', 'http://127.0.0.1:1 accepts no connection', false],
])(
  'a failed precheck of { %s } blocks a planned switch, and an unplanned one only for a missing program',
  async (step, text, blocksBoth) => {
    const { checkPlanStep } = createPlanStepActivities({ config: parseSteps(`after: [{ name: a, ${step} }]`) })
    for (const mode of ['planned', 'unplanned'] as const) {
      const check = await inActivity(() => checkPlanStep({ group: 'shop', name: 'a', from: 'east', to: 'west', mode }))
      expect(check).toEqual({
        ok: false,
        blocking: blocksBoth || mode === 'planned',
        detail: expect.stringContaining(text),
      })
    }
  },
)

test('a runbook reads references in the shell, and replaces literal credentials with variables', () => {
  expect(formatSecret('hunter2', 'redis-password')).toBe(`"\${REDIS_PASSWORD:?}"`)
  expect(formatTemplate(`https://u:\${env:PW}@api/$x?key=\${file:/run/a b}`, 'url')).toBe(
    `"https://u:\${PW:?}@api/\\$x?key=$(cat '/run/a b')"`,
  )
  for (const url of ['https://u:hunter2@api/', `https://\${env:HOST}/?key=hunter2`])
    expect(formatTemplate(url, 'url')).toBe(`"\${URL:?}"`)
  expect(formatPsql("host=a password='hunter 2' user=u", 'pool', 'x')).toBe(
    `PGPASSWORD="\${POOL_PASSWORD:?}" psql -XAtq "host=a user=u" -c x`,
  )
  expect(formatPsql('postgres://u:hunter2@a/db', 'pool', 'x')).toBe(`psql -XAtq "\${POOL_CONNECTION:?}" -c x`)
})
