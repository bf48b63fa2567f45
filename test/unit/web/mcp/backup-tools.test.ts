/**
 * Tests the MCP tool `backup.verify`. A fake client replaces Temporal, so that the test decides how each verification
 * ends.
 */
import type { Client } from '@temporalio/client'
import { expect, it } from 'vitest'
import { parseConfig } from '../../../../src/config/load.ts'
import { errors } from '../../../../src/core/errors.ts'
import { addBackupTools } from '../../../../src/web/mcp/backup-tools.ts'
import type { McpContext } from '../../../../src/web/mcp/tool-helpers.ts'

const POINT = '20260115_120000_manual'
const CONFIG = `repositories: { hot: { type: folder, path: /repository } }
encryption: { recipients: [age1abc] }
signing: { keyId: k, publicKeys: { k: QQ== } }
sources: { orders: { driver: files, root: /etc, repository: hot } }`

/** Calls the tool. A restore always passes; `checkChecksums` stands for the verification at depth `read`. */
function callVerifyTool(checkChecksums: () => void): Promise<object> | undefined {
  const connection = { withAbortSignal: (_: AbortSignal, request: () => unknown) => request() }
  const start = async (
    _: string,
    { workflowId, args: [input] }: { workflowId: string; args: [{ depth?: string }] },
  ) => ({
    workflowId,
    client: { connection },
    async result() {
      if (input.depth === 'read') checkChecksums()
      return { ok: true, id: POINT, failures: [] }
    },
  })
  const client = async () => ({ workflow: { start } }) as unknown as Client
  const handlers = new Map<string, (input: never) => Promise<object>>()
  addBackupTools((name, { handle }) => handlers.set(name, handle), {
    config: parseConfig(CONFIG, 'test'),
    client,
    person: { name: 'bot' },
  } as McpContext)
  return handlers.get('backup.verify')?.({ backup_id: POINT } as never)
}

it('reports checksum_valid after every checksum was compared', async () => {
  expect(await callVerifyTool(() => {})).toMatchObject({ verified: true, checksum_valid: true })
})

it('does not report checksum_valid if an artifact that the restore does not read is damaged', async () => {
  const result = callVerifyTool(() => {
    throw errors.verifyFailed('read plain: the checksum differs')
  })
  await expect(result).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
})
