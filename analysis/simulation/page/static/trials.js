// Shares the trials of an examination among workers, one on each core. The result is that of one worker alone: the findings in their
// order, up to the first trial that the algorithm does not pass.

import { WorkerClient } from "./worker_client.js";

/** Each worker has a Python of its own, with some 100 MB. */
const MOST_WORKERS = 4;

/** Milliseconds after which an examination is worth further workers. They take seconds to load, and stay for later ones. */
const ALONE = 1000;

/** Milliseconds for which a worker may stay in a trial that is not needed any more. */
const PATIENCE = 10_000;

const passes = (reply) => reply.finding?.grade === "RIGHT";

export class Examiner {
  /** @param {WorkerClient} first the worker of the page @param {function} busy gets the line at which an algorithm is still running */
  constructor(first, busy) {
    Object.assign(this, { first, busy, helpers: null, replies: [] });
  }

  /**
   * Go through the trials of a subject. Returns the `findings`, with their `summary` if there are some, or the reply that has refused.
   * @param {function} show gets the findings so far, and the number of trials
   */
  async examine(subject, show) {
    this.stop();
    const { replies } = this;
    const plan = await this.first.ask({ do: "examine", ...subject });
    if (replies !== this.replies) return { stopped: true };
    if (!plan.trials) return plan.trials === 0 ? { findings: [] } : plan;
    const needed = () => replies.findIndex((reply) => reply.done && !passes(reply)) + 1 || plan.trials;
    const findings = () => replies.slice(0, needed()).flatMap((reply) => reply.finding ?? []);
    const ended = new Promise((resolve) => { this.end = resolve; });

    const work = async (worker) => {
      while (replies === this.replies && replies.length < needed()) {
        const place = replies.push({}) - 1;
        while (!replies[place].done && place < needed()) {
          const reply = await worker.ask({ do: "try", place });
          if (replies !== this.replies) return;
          replies[place] = { done: true, ...reply };
          show(findings(), plan.trials);
        }
        if (replies.length >= needed() && replies.slice(0, needed()).every(({ done }) => done)) this.end(replies[needed() - 1]);
      }
    };
    const help = () => {
      if (replies !== this.replies) return;
      const count = Math.min(navigator.hardwareConcurrency ?? 1, MOST_WORKERS) - 1;
      this.helpers ??= Array.from({ length: count }, () => new WorkerClient({ busy: (line) => this.busy(line) }));
      for (const helper of this.helpers) helper.ask({ do: "examine", ...subject }).then(({ trials }) => trials === plan.trials && work(helper));
    };
    work(this.first);
    setTimeout(help, this.helpers ? 0 : ALONE);

    const last = await ended;
    if (last.stopped) return last;
    this.stop();
    this.first.stop(PATIENCE); // It may be in a later trial.
    if (!last.finding) return last;
    return { findings: findings(), ...(await this.first.ask({ do: "sum up", findings: findings() })) };
  }

  /** End the examination. Replies that are still to come count for nothing. */
  stop() {
    this.replies = [];
    this.end?.({ stopped: true });
    for (const helper of this.helpers ?? []) helper.stop(PATIENCE);
  }
}
