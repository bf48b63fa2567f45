/**
 * Receives webhook notifications, and appends each one to a file as a line of JSON. Usage: `node pager.ts PORT FILE`
 */
import { appendFileSync } from 'node:fs'
import { createServer } from 'node:http'
import { json } from 'node:stream/consumers'

const [port, file = ''] = process.argv.slice(2)
createServer(async (request, response) => {
  appendFileSync(file, `${JSON.stringify({ ...((await json(request)) as object), receivedAt: Date.now() })}\n`)
  response.end()
}).listen(Number(port))
