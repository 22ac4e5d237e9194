/** Apply the console's theme to Swagger UI, which expects a class. This is a classic script so that it runs before the first paint. */
"use strict";
{
  const apply = () => {
    const { dataset, classList } = document.documentElement;
    const prefersDark = matchMedia("(prefers-color-scheme: dark)").matches;
    classList.toggle("dark-mode", dataset.theme === "dark" || (dataset.theme === "auto" && prefersDark));
  };

  document.addEventListener("themechange", apply);
  apply();
}
