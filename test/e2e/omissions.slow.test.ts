/** An omitted file is named on every surface, with a real worker. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Client as Agent, StreamableHTTPClientTransport } from '@modelcontextprotocol/client'
import { expect, it, onTestFinished } from 'vitest'
import { openFiles } from '../../scripts/sources/files.ts'
import { createToken } from '../../src/access/tokens.ts'
import { loadConfig } from '../../src/config/load.ts'
import { startPage } from '../../src/web/serve.ts'
import { openServices } from '../../workers/services.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack } from '../support/source-stack.ts'

it('backup, show, the confirmation, the page, the API and MCP name a file that was left out', { timeout: 300_000 }, async () => {
  const stack = await openSourceStack({ docs: openFiles })
  onTestFinished(() => stack.close())
  for (const name of ['pitch.key', 'draft.tmp']) await writeFile(join(String(stack.samples['docs']?.config['root']), name), 'slides')
  const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
  const named = expect.stringMatching(/pitch\.key.*draft\.tmp/s)

  const backup = await cli('backup', 'docs')
  expect(backup).toMatchObject({ code: 3, stdout: named })
  const id = /Recovery point (\S+):/.exec(backup.stdout)?.[1] ?? ''
  const [shown, refused] = await Promise.all([cli('show', 'docs', id), cli('restore', 'docs', id, '--in-place')])
  expect(shown.stdout).toEqual(named)
  expect(refused.stderr).toEqual(named)

  const config = await loadConfig(stack.configFile)
  const headers = { authorization: `Bearer ${await createToken(config.access.tokensFile, { name: 'vi', role: 'viewer' })}` }
  const page = await startPage({ services: openServices(config), config, port: 0 })
  onTestFinished(() => page.stop())
  for (const path of ['/sources/docs', `/api/v1/admin/backups/docs/${id}`])
    expect(await (await fetch(`${page.url}${path}`, { headers })).text(), path).toEqual(named)
  const agent = new Agent({ name: 'test', version: '1' })
  await agent.connect(new StreamableHTTPClientTransport(new URL(`${page.url}/mcp`), { requestInit: { headers } }))
  onTestFinished(() => agent.close())
  expect(JSON.stringify(await agent.callTool({ name: 'backup.list', arguments: {} }))).toEqual(named)
})
