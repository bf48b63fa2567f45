/** The thread that reads large tables from one session of the server. */
import { workerData } from 'node:worker_threads'
import { serveTableReader } from './table-reader.ts'

serveTableReader(workerData)
