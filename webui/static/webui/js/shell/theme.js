/**
 * Apply the saved theme and dispatch "themechange".
 * This is a classic script so that it runs before the first paint.
 */
"use strict";
{
  const THEMES = ["auto", "light", "dark"];
  let theme = THEMES.find((name) => name === localStorage.getItem("theme")) ?? "auto";

  const apply = () => {
    document.documentElement.dataset.theme = theme;
    document.getElementById("theme")?.setAttribute("title", `Theme: ${theme}`);
    document.getElementById("theme-name")?.replaceChildren(theme);
    document.dispatchEvent(new Event("themechange"));
  };

  apply();
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", apply);
  addEventListener("DOMContentLoaded", () => {
    apply();
    document.getElementById("theme")?.addEventListener("click", () => {
      theme = THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length];
      localStorage.setItem("theme", theme);
      apply();
    });
  });
}
