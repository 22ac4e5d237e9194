/** The server's periodic tasks, with their last and next run. */

import {
  actionDialog,
  api,
  banner,
  button,
  byId,
  codeBlock,
  emptyState,
  facts,
  format,
  h,
  kpi,
  localTable,
  openDialog,
  pageUrl,
  pill,
  poll,
  render,
  timestamp,
} from "../kit/index.js";

const AUTOSCALE_TASK = "autoscale-tick";
const OVERDUE_MS = 20_000;
const ACTIONS = {
  run: {
    label: "Run now",
    icon: "play",
    done: "Queued",
    effect: "A worker runs the task once, even if it is paused.",
  },
  pause: {
    label: "Pause",
    icon: "pause",
    done: "Paused",
    effect: "The task stops for the whole cluster until you resume it. A run in progress finishes.",
  },
  resume: {
    label: "Resume",
    icon: "calendar-check",
    done: "Resumed",
    effect: "The task continues at its next scheduled time.",
  },
};

/** @param {Api.ScheduledTask} task */
const isUnscheduled = (task) => !task.paused && task.nextRunAtMs === null;
/** @param {Api.ScheduledTask} task */
const isIdle = (task) => task.lastIdleAtMs > task.lastRunAtMs;
/**
 * Compares two server times, because the browser's clock may be wrong.
 * @param {Api.ScheduledTask} task
 */
function isOverdue(task) {
  const lastMs = Math.max(task.lastRunAtMs, task.lastIdleAtMs);
  return lastMs > 0 && task.nextRunAtMs - lastMs > 2 * task.intervalSeconds * 1000 + OVERDUE_MS;
}
/** @param {Api.ScheduledTask} task */
const interval = (task) => format.duration(task.intervalSeconds * 1000);

/** @param {Api.ScheduledTask} schedule */
function nextRun({ nextRunAtMs }) {
  return nextRunAtMs && nextRunAtMs - Date.now() < 1000 ? "within 1 s" : timestamp(nextRunAtMs);
}

/** @param {Api.ScheduledTask} task */
function status(task) {
  if (task.runRequested) return pill("Queued", "accent");
  if (task.paused) return pill("Paused", "warning");
  if (isUnscheduled(task)) return pill("Stalled", "danger");
  if (task.consecutiveFailures) return pill("Failing", "danger");
  if (isOverdue(task)) return pill("Overdue", "warning");
  return isIdle(task) ? pill("Idle") : pill("Active", "success");
}

/** @param {Api.ScheduledTask} task @param {"pause"|"resume"|"run"} action */
function actionButton(task, action) {
  const { label, icon, done, effect } = ACTIONS[action];
  const title = `${label}: ${task.name}`;
  const onclick = () =>
    actionDialog({
      title,
      submitLabel: label,
      description: effect,
      danger: action === "pause",
      request: () => ({ method: "POST", path: api.path("schedules", task.name, action) }),
      cli: () => ["schedules", action, task.name],
      successMessage: `${done} ${task.name}.`,
    });
  return button(label, { icon, permission: "superuser", "aria-label": title, onclick });
}

/** @param {Api.ScheduledTask} task */
function failures(task) {
  if (!task.failures) return "0";
  const onclick = () =>
    openDialog({
      title: `Failures of ${task.name}`,
      content: h(
        "div",
        { class: "stack" },
        facts({
          "Failed runs": `${format.number(task.failures)} of ${format.number(task.runs)}`,
          "Last failure": format.dateTime(task.lastFailureAtMs),
        }),
        codeBlock(task.lastError, "error"),
        h("p", { class: "muted" }, "The worker's log has the traceback."),
      ),
    });
  return button(format.number(task.failures), {
    icon: "circle-alert",
    variant: "danger",
    "aria-label": format.count(task.failures, "failure"),
    onclick,
  });
}

/** @param {Api.ScheduledTask[]} tasks @param {Api.ScheduledTask} autoscale */
function diagnosis(tasks, autoscale) {
  const actions = button("Check health", { href: pageUrl("cluster") });
  if (tasks.some(isUnscheduled))
    return banner({
      tone: "danger",
      title: "Celery beat is not responding.",
      text: "No task is scheduled until you restart it.",
      actions,
    });
  if (autoscale.paused)
    return banner({
      tone: "warning",
      title: "The autoscaler is paused.",
      text: "Topics do not scale with their load.",
      actions: actionButton(autoscale, "resume"),
    });
  return (
    isOverdue(autoscale) &&
    banner({
      tone: "warning",
      title: "The autoscaler is overdue.",
      text: "Check that a worker is running. Workers skip it in read-only mode and while topics are disabled.",
      actions,
    })
  );
}

/** @param {Api.ScheduledTask[]} tasks */
function summary(tasks) {
  const autoscale = tasks.find((task) => task.name === AUTOSCALE_TASK);
  const count = (field) => tasks.filter((task) => task[field]).length;
  return (
    autoscale && [
      diagnosis(tasks, autoscale),
      h(
        "div",
        { class: "kpis", key: "tiles" },
        kpi({
          label: "Last autoscaler run",
          value: timestamp(autoscale.lastRunAtMs),
          note: `${format.count(autoscale.runs, "run")} in total`,
        }),
        kpi({
          label: "Next autoscaler run",
          value: nextRun(autoscale),
          note: `Checks for due topics every ${interval(autoscale)}`,
        }),
        kpi({ label: "Periodic tasks", value: tasks.length, note: `${count("paused")} paused` }),
        kpi({
          label: "Failing tasks",
          value: count("consecutiveFailures"),
          note: "Failed in their last run",
        }),
      ),
    ]
  );
}

const table = localTable(byId("tasks"), {
  label: "Periodic tasks",
  sort: "name",
  key: (task) => task.name,
  /** @type {import("../kit/table.js").Column<Api.ScheduledTask>[]} */
  columns: [
    {
      label: "Task",
      sort: "name",
      cell: (task) => [
        h("b", { class: "nowrap" }, task.name),
        h("p", { class: "muted small" }, task.description),
      ],
    },
    { label: "Status", cell: status },
    { label: "Every", priority: 2, sort: "intervalSeconds", numeric: true, cell: interval },
    { label: "Last run", phoneLabel: true, sort: "lastRunAtMs", cell: (task) => timestamp(task.lastRunAtMs) },
    {
      label: "Duration",
      priority: 2,
      sort: "lastDurationMs",
      numeric: true,
      cell: (task) => format.duration(task.lastDurationMs),
    },
    {
      label: "Next run",
      priority: 1,
      sort: "nextRunAtMs",
      cell: (task) => h("span", { class: "nowrap" }, nextRun(task)),
    },
    { label: "Failures", phoneLabel: true, sort: "failures", numeric: true, cell: failures },
    {
      label: "Actions",
      cell: (task) =>
        h(
          "div",
          { class: "row nowrap" },
          actionButton(task, "run"),
          actionButton(task, task.paused ? "resume" : "pause"),
        ),
    },
  ],
  empty: () =>
    emptyState({
      icon: "calendar-clock",
      title: "No periodic tasks",
      text: "Start Celery beat, which registers them.",
    }),
});

poll({
  element: byId("tasks"),
  intervalMs: 2000,
  load: () => api.get("schedules"),
  show({ schedules }) {
    render(byId("summary"), summary(schedules));
    table.update(schedules);
  },
});
