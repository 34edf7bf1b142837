"""The permissions that the kubelet gives to volumes."""

import os


def apply_fs_group(volume, group=-1):
    """Change the group and the modes of a writable volume, as at each mount with `fsGroup`."""
    for path in [volume, *volume.rglob("*")]:
        os.chown(path, -1, group)
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def project_secret(source, volume, mode, group=-1):
    """Copy the files of `source` into the layout of a mounted Secret. The caller mounts it."""
    data = volume / "..2026_01_01"
    data.mkdir(parents=True)
    (volume / "..data").symlink_to(data.name)
    for path in sorted(source.rglob("*")):
        copy = data / path.relative_to(source)
        if path.is_dir():
            copy.mkdir()
        else:
            copy.write_bytes(path.read_bytes())
        if path.parent == source:
            (volume / path.name).symlink_to(f"..data/{path.name}")
    for path in [data, *data.rglob("*")]:
        os.chown(path, -1, group)
        path.chmod(0o2755 if path.is_dir() else mode)
    os.chown(volume, -1, group)
    volume.chmod(0o3777)
