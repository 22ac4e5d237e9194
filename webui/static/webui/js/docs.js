/** Start Swagger UI. */

const element = document.getElementById("swagger-ui");
SwaggerUIBundle({ url: element.dataset.description, dom_id: "#swagger-ui", deepLinking: true });
