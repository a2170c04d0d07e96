"""`raflora template` prints the deployment files, which take proxy settings."""

import pytest
import yaml

from raflora.cli.main import main


@pytest.fixture
def template(capsys):
    def run(*words):
        assert main(["template", *words]) == 0
        return capsys.readouterr().out

    return run


def test_every_listed_template_is_printed(template):
    names = template().split()
    assert {"edge/raflora-coordinator.service", "hospital/oauth2-proxy.cfg"} <= set(names)
    assert all(template(name) for name in names)


@pytest.mark.parametrize("name", ["worker", "../pyproject.toml"])
def test_another_name_is_an_error(name, capsys):
    assert main(["template", name]) == 2
    assert "`raflora template` lists them" in capsys.readouterr().err


@pytest.mark.parametrize("role", ["worker", "coordinator"])
def test_proxy_settings_come_from_an_optional_file_or_secret(template, role):
    assert f"\nEnvironmentFile=-/etc/raflora/{role}.env\n" in template(f"edge/raflora-{role}.service")
    specs = [each.get("spec", {}) for each in yaml.safe_load_all(template(f"kubernetes/{role}.yaml"))]
    (container,) = next(spec["template"]["spec"]["containers"] for spec in specs if "template" in spec)
    assert container["envFrom"] == [{"secretRef": {"name": "raflora-proxy", "optional": True}}]
