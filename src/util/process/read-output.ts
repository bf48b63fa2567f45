/** Reads gigabytes of a program's output with little CPU time and no garbage. */
import { closeSync } from 'node:fs'
import type { Command } from './command.ts'
import { type Chain, startChain } from './pipeline.ts'
import { openPipe, readPipe } from './read-pipe.ts'

/** The output of a running program. */
export interface ProgramOutput {
  /**
   * Yields the output, and throws at its end if the program failed. Each chunk is overwritten when the next one is
   * requested.
   */
  chunks: AsyncGenerator<Buffer>
  /** The running program. Its `stdout` carries no data. */
  chain: Chain
  /** Returns a file descriptor for the output that `chunks` has not yielded, for `readPipe` in another thread. */
  detach(): number
}

/**
 * Runs a program while `use` reads its output, and stops it afterwards.
 *
 * @param options.folder - A private folder, in which the named pipe exists until it is opened.
 */
export async function withProgramOutput<T>(
  command: Command,
  { folder, signal }: { folder: string; signal: AbortSignal },
  use: (output: ProgramOutput) => Promise<T>,
): Promise<T> {
  const { readFds: spare, writeFd: stdoutFd } = await openPipe(folder, { signal, readers: 2 })
  const pipe = readPipe(spare.pop() as number)
  async function* read(chain: Chain): AsyncGenerator<Buffer> {
    yield* pipe.chunks
    await chain.done
  }

  let chain: Chain | undefined
  try {
    try {
      chain = startChain([command], { signal, stdoutFd })
    } finally {
      closeSync(stdoutFd)
    }
    return await use({ chunks: read(chain), chain, detach: () => spare.pop() as number })
  } finally {
    pipe.close()
    for (const fd of spare) closeSync(fd)
    await chain?.stop()
  }
}
