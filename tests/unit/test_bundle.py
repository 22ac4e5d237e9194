"""The build of the console's bundle, with the real esbuild and small sources."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.http import HttpResponse
from django.templatetags.static import static
from django.test import RequestFactory

from webui import assets, bundle
from webui.vendor import InstallError


@pytest.fixture
def script(tmp_path, monkeypatch, settings):
    """The path of a module that the bundle's only entry imports."""
    bundle.update()
    (tmp_path / "workspace").mkdir()
    for program in bundle.WORKSPACE.glob("esbuild-*"):
        (tmp_path / "workspace" / program.name).symlink_to(program)

    sources = tmp_path / "static/webui"
    (sources / "js").mkdir(parents=True)
    (sources / "css").mkdir()
    (sources / "css/shell_bundle.css").touch()
    (sources / "js/console.js").write_text('import "./page.js";')
    (sources / "js/page.js").write_text('alert("first");')

    monkeypatch.setattr(bundle, "WORKSPACE", tmp_path / "workspace")
    monkeypatch.setattr(bundle, "SOURCES", sources)
    monkeypatch.setattr(bundle, "OUTPUT", sources / "built")
    monkeypatch.setattr(bundle, "SCRIPTS", {"esm": ("js/console.js",)})
    settings.STATICFILES_DIRS = [tmp_path / "static"]
    yield sources / "js/page.js"
    assets.fingerprint.cache_clear()


def test_edit_shows_after_a_reload(script, settings):
    settings.WHITENOISE_AUTOREFRESH = False
    serve = assets.StaticFilesMiddleware(lambda request: HttpResponse(static("webui/js/console.js")))

    def load():
        url = serve(RequestFactory().get("/", headers={"Accept": "text/html"})).text
        response = serve(RequestFactory().get(url))
        with response.file_to_stream as file:
            content = file.read()
        assert int(response["Content-Length"]) == len(content)
        assert "immutable" in response["Cache-Control"]
        return url, re.findall('alert."(.*)"', content.decode())

    first_url, first_texts = load()
    script.write_text('alert("second, and longer");')
    second_url, second_texts = load()

    assert (first_texts, second_texts) == (["first"], ["second, and longer"])
    assert first_url != second_url


def test_simultaneous_updates_build_once(script, monkeypatch):
    builds = []
    build = bundle._build
    monkeypatch.setattr(bundle, "_build", lambda fingerprint: builds.append(build(fingerprint)))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: bundle.update(), range(4)))

    assert len(builds) == 1
    assert "page.js" in (bundle.OUTPUT / "console.js.map").read_text()


def test_syntax_error_names_its_file_and_keeps_the_last_bundle(script):
    bundle.update()
    script.write_text("alert(")

    with pytest.raises(InstallError, match=r"js/page\.js:1"):
        bundle.update()
    assert "first" in (bundle.OUTPUT / "console.js").read_text()
