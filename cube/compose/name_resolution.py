"""Read the resolver settings, external links and Swarm templates of a compose service."""

from cube.compose.section import ComposeSection, GroupDraft
from cube.model.network.templates import PLACEHOLDER


def read_resolver(section: ComposeSection, group: GroupDraft) -> None:
    for key in ("dns", "dns_opt", "dns_search"):
        # An empty entry comes from a variable that is not set.
        entries = [entry for entry in section.words(key) or () if entry]
        if entries:
            group.put(f"docker.{key}", entries, section.at(key))
    external = section.words("external_links") or ()
    if links := [
        link for link in external if link.partition(":")[2] not in ("", link.partition(":")[0])
    ]:
        group.put("links", links, section.at("external_links"))
    if external:
        message = (
            "only Cube services that share a network with this service can be resolved; deploy the "
            "linked services with Cube too"
        )
        section.reading.note(section.at("external_links"), message)


def read_templates(section: ComposeSection, group: GroupDraft) -> None:
    """Enable Swarm's placeholders if the service uses them.

    Compose passes placeholders in variables on unchanged, so these are expanded only in a service
    that was evidently written for Swarm.
    """
    env = group.get("env")
    values = env.values() if isinstance(env, dict) else ()
    is_in_env = any(isinstance(value, str) and PLACEHOLDER.search(value) for value in values)
    if PLACEHOLDER.search(str(group.get("docker.hostname"))):
        group.put("templates", True, section.at("hostname"))
    elif is_in_env and section.has("deploy"):
        group.put("templates", True, section.at("environment"))
    elif is_in_env:
        message = "Swarm placeholders are not expanded; to expand them, add deploy: {}"
        section.reading.note(section.at("environment"), message)
