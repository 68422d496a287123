"""Users for the logins of sites. libxcrypt made the hashes, with the lowest cost."""

import base64

ANN = "ann:$2b$04$NcEI4D51HDzNatY4p8kLwuyptuXvvxSaTFLPP1j4rKa.piWsuanLe"
BOB = "bob:$2y$04$GHdyBvHcigPMB/sWcijKYuQXXVFFgmn5Hs1dhPs1t0ewKmuZzRNxO"
MD5 = "ann:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/"  # the example in Traefik's documentation


def in_label(*users: str) -> str:
    """Return the users as a compose file's label has them."""
    return ",".join(users).replace("$", "$$")


def authorization(name: str, password: str = "") -> dict[str, str]:
    """Return the header with which a user logs in, by default with the right password."""
    pair = f"{name}:{password or f'{name}-password'}"
    return {"Authorization": f"Basic {base64.b64encode(pair.encode()).decode()}"}
