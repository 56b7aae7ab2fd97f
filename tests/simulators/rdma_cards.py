"""RDMA cards that exist only as files of sysfs, for the real libibverbs, which reads them under ``SYSFS_PATH``."""

from __future__ import annotations

from pathlib import Path

MODELS = {
    "bnxt_re": ("bnxt_en", "pci:v000014E4d00001750sv0", 6),  # Broadcom's own kernel driver has this ABI
    "ionic": ("ionic", "pci:v00001DD8d00001002sv0", 1),
    "mlx5": ("mlx5_core", "pci:v000015B3d0000101Bsv0", 1),
    "rxe": ("rdma_rxe", "", 2),
}
"""Start of a card's name -> its kernel driver, its PCI id and the driver's ABI."""


def sysfs(folder: Path, *cards: str, down: tuple[str, ...] = ()) -> dict[str, str]:
    """Describe these cards, with the device files uverbs0, uverbs1, ... Returns the variable that selects them."""
    files = {"infiniband_verbs/abi_version": 6}
    for number, card in enumerate(cards):
        driver, model, abi = MODELS[next(start for start in MODELS if card.startswith(start))]
        (folder / "drivers" / driver).mkdir(parents=True, exist_ok=True)
        (device := folder / "class" / "infiniband" / card / "device").mkdir(parents=True)
        (device / "driver").symlink_to(folder / "drivers" / driver)
        state = "1: DOWN" if card in down else "4: ACTIVE"
        of_card = {"node_type": "1: CA", "ports/1/state": state, "device/modalias": model}
        of_verbs = {"ibdev": card, "abi_version": abi, "dev": "1:3", "device/modalias": model}  # 1:3 is /dev/null
        files |= {f"infiniband/{card}/{name}": text for name, text in of_card.items()}
        files |= {f"infiniband_verbs/uverbs{number}/{name}": text for name, text in of_verbs.items()}
    for name, text in files.items():
        (path := folder / "class" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    return {"SYSFS_PATH": str(folder)}
